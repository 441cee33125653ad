//! Reads the pages of the manual and their code examples.

use std::path::{Path, PathBuf};

/// A Markdown page.
pub struct Page {
    pub path: PathBuf,
    pub text: String,
}

/// A fenced code block.
pub struct Example<'a> {
    pub language: &'a str,
    pub code: &'a str,
    /// The contents of the `text` block that follows, if there is one.
    pub output: Option<&'a str>,
}

/// Returns the pages in the order of `docs/SUMMARY.md`, followed by the README.
pub fn pages() -> Vec<Page> {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
    let read = |name: &str| {
        let path = docs.join(name);
        Page { text: std::fs::read_to_string(&path).expect(name), path }
    };
    read("SUMMARY.md").links().chain(["../README.md"]).map(read).collect()
}

impl Page {
    /// Returns the targets of the page's links and images.
    pub fn links(&self) -> impl Iterator<Item = &str> {
        self.text.split("](").skip(1).filter_map(|rest| rest.split(')').next())
    }

    pub fn examples(&self) -> Vec<Example<'_>> {
        let mut examples: Vec<Example<'_>> = Vec::new();
        for block in self.text.split("```").skip(1).step_by(2) {
            match block.split_once('\n').expect("a fence ends its line") {
                ("text", output) => {
                    examples.last_mut().expect("output follows an example").output = Some(output)
                }
                (language, code) => examples.push(Example { language, code, output: None }),
            }
        }
        examples
    }
}
