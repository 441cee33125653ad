//! Renders the Markdown files that `docs/SUMMARY.md` lists as HTML pages, with a sidebar and a search index.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use pulldown_cmark::{CowStr, Event, HeadingLevel, Options, Parser, Tag, TagEnd, html};

use super::File;

const SUMMARY: &str = "SUMMARY.md";
const HTML: &str = "text/html; charset=utf-8";

struct Chapter {
    /// The path of the Markdown file, relative to `docs/`.
    name: String,
    /// The heading of the part that starts with this chapter.
    part: Option<String>,
    title: String,
}

struct Section {
    level: HeadingLevel,
    id: String,
    title: String,
    text: String,
}

struct Page {
    sections: Vec<Section>,
    body: String,
}

/// Returns the files to serve. The first file is the start page.
pub fn pages(docs: &Path) -> Vec<File> {
    let read = |name: &str| {
        println!("cargo::rerun-if-changed={}", docs.join(name).display());
        fs::read_to_string(docs.join(name)).unwrap_or_else(|error| panic!("docs/{name}: {error}"))
    };
    let chapters = chapters(&read(SUMMARY));
    let pages: Vec<Page> = chapters.iter().map(|chapter| page(&read(&chapter.name))).collect();
    let mut files: Vec<File> = (0..pages.len())
        .map(|index| File {
            path: page_url(&chapters[index].name),
            media_type: HTML,
            content: layout(&chapters, index, &pages[index]).into_bytes(),
        })
        .collect();
    let index = chapters.iter().zip(&pages).flat_map(|(chapter, page)| entries(chapter, page));
    let index = format!("[{}]", index.collect::<Vec<_>>().join(",\n"));
    for (path, media_type, content) in [
        ("search.json", "application/json", index.as_bytes()),
        ("search.js", "text/javascript; charset=utf-8", include_bytes!("manual/search.js")),
        ("examples.js", "text/javascript; charset=utf-8", include_bytes!("manual/examples.js")),
        ("rest-api.js", "text/javascript; charset=utf-8", include_bytes!("manual/rest-api.js")),
        ("theme.js", "text/javascript; charset=utf-8", include_bytes!("manual/theme.js")),
        ("tokens.css", "text/css; charset=utf-8", include_bytes!("../../dashboard/src/theme/tokens.css")),
        ("style.css", "text/css; charset=utf-8", include_bytes!("manual/style.css")),
        ("icon.svg", "image/svg+xml", include_bytes!("../../dashboard/public/icon.svg")),
    ] {
        files.push(File { path: path.to_owned(), media_type, content: content.to_vec() });
    }
    files
}

/// Returns the URL of a page. It omits the directory, so a page can move to another part without breaking links.
fn page_url(name: &str) -> String {
    Path::new(name).file_stem().expect("a page has a file name").to_string_lossy().to_lowercase()
}

fn events(markdown: &str) -> impl Iterator<Item = Event<'_>> {
    Parser::new_ext(markdown, Options::ENABLE_TABLES | Options::ENABLE_STRIKETHROUGH)
}

/// Parses the summary. Each link is a chapter, and each heading except the title starts a part.
fn chapters(summary: &str) -> Vec<Chapter> {
    let (mut chapters, mut part, mut text) = (Vec::new(), None, String::new());
    let mut name = String::new();
    for event in events(summary) {
        match event {
            Event::Start(Tag::Link { dest_url, .. }) => {
                name = dest_url.trim_start_matches("./").to_owned();
                text.clear();
            }
            Event::Start(Tag::Heading { .. }) => text.clear(),
            Event::Text(fragment) | Event::Code(fragment) => text.push_str(&fragment),
            Event::End(TagEnd::Link) => {
                let chapter =
                    Chapter { name: std::mem::take(&mut name), part: part.take(), title: text.clone() };
                chapters.push(chapter);
            }
            Event::End(TagEnd::Heading(_)) => part = (text != "Summary").then(|| text.clone()),
            _ => {}
        }
    }
    assert!(!chapters.is_empty(), "docs/{SUMMARY} has no links");
    chapters
}

fn page(markdown: &str) -> Page {
    let mut anchors = Anchors::default();
    let mut sections: Vec<Section> = Vec::new();
    let mut body = Vec::new();
    let mut heading: Option<(HeadingLevel, Vec<Event<'_>>, String)> = None;
    for event in events(markdown) {
        // Collect the text for the search index.
        if let Event::Text(fragment) | Event::Code(fragment) = &event {
            match (&mut heading, sections.last_mut()) {
                (Some((_, _, title)), _) => title.push_str(fragment),
                (None, Some(section)) => section.text.push_str(fragment),
                (None, None) => {}
            }
        } else if let (Event::End(_) | Event::SoftBreak | Event::HardBreak, None, Some(section)) =
            (&event, &heading, sections.last_mut())
            && !section.text.ends_with(' ')
        {
            section.text.push(' ');
        }
        match event {
            Event::Start(Tag::Heading { level, .. }) => heading = Some((level, Vec::new(), String::new())),
            Event::End(TagEnd::Heading(_)) => {
                let (level, inner, title) = heading.take().expect("a heading is open");
                let id = anchors.allocate(&title);
                body.push(Event::Html(format!("<{level} id=\"{id}\"><a href=\"#{id}\">").into()));
                body.extend(inner);
                body.push(Event::Html(format!("</a></{level}>\n").into()));
                sections.push(Section { level, id, title, text: String::new() });
            }
            event if heading.is_some() => {
                heading.as_mut().expect("checked by the match guard").1.push(event);
            }
            Event::Start(Tag::Link { link_type, dest_url, title, id }) => {
                let dest_url = link(&dest_url).map_or(dest_url, CowStr::from);
                body.push(Event::Start(Tag::Link { link_type, dest_url, title, id }));
            }
            // A wide table scrolls inside its wrapper.
            Event::Start(Tag::Table(alignments)) => {
                body.push(Event::Html("<div class=\"table\">".into()));
                body.push(Event::Start(Tag::Table(alignments)));
            }
            Event::End(TagEnd::Table) => {
                body.push(Event::End(TagEnd::Table));
                body.push(Event::Html("</div>".into()));
            }
            // Comments are for authors only.
            Event::Html(text) if text.starts_with("<!--") => {}
            event => body.push(event),
        }
    }
    let mut text = String::new();
    html::push_html(&mut text, body.into_iter());
    Page { sections, body: text }
}

/// Converts a link to a Markdown page into the URL of that page.
fn link(target: &str) -> Option<String> {
    let (name, anchor) = target.split_once('#').map_or((target, None), |(name, anchor)| (name, Some(anchor)));
    let name = name.strip_suffix(".md").filter(|name| !name.contains(':'))?;
    Some(page_url(name) + &anchor.map(|anchor| format!("#{anchor}")).unwrap_or_default())
}

/// Headings get the anchors that GitHub gives them, so that links work in both places.
#[derive(Default)]
struct Anchors(BTreeMap<String, usize>);

impl Anchors {
    fn allocate(&mut self, title: &str) -> String {
        let filtered = title
            .to_lowercase()
            .chars()
            .filter(|c| c.is_alphanumeric() || " -_".contains(*c))
            .collect::<String>();
        let id = filtered.replace(' ', "-");
        let count = self.0.entry(id.clone()).or_default();
        *count += 1;
        if *count == 1 { id } else { format!("{id}-{}", *count - 1) }
    }
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

fn layout(chapters: &[Chapter], index: usize, Page { sections, body }: &Page) -> String {
    let mut list = String::new();
    for (other, Chapter { name, part, title }) in chapters.iter().enumerate() {
        if let Some(part) = part {
            let end = if other > 0 { "</ul>" } else { "" };
            write!(list, "{end}<h2>{}</h2><ul>", escape_html(part)).expect("writing to a String cannot fail");
        } else if other == 0 {
            list.push_str("<ul>");
        }
        let aria_current = if other == index { " aria-current=\"page\"" } else { "" };
        write!(list, "<li><a href=\"{}\"{aria_current}>{}</a>", page_url(name), escape_html(title))
            .expect("writing to a String cannot fail");
        let inner = sections.iter().filter(|section| other == index && section.level == HeadingLevel::H2);
        let inner: String = inner
            .map(|section| {
                format!("<li><a href=\"#{}\">{}</a></li>", section.id, escape_html(&section.title))
            })
            .collect();
        if !inner.is_empty() {
            write!(list, "<ul>{inner}</ul>").expect("writing to a String cannot fail");
        }
        list.push_str("</li>\n");
    }
    list.push_str("</ul>");
    let next = chapters.get(index + 1).map_or_else(String::new, |next| {
        format!(
            "<p class=\"next\">Next: <a href=\"{}\">{}</a></p>",
            page_url(&next.name),
            escape_html(&next.title)
        )
    });
    include_str!("manual/page.html")
        .replace("{title}", &escape_html(&chapters[index].title))
        .replace("{list}", &list)
        .replace("{next}", &next)
        .replace("{body}", body)
}

/// Returns the search index entries of a page, as JSON.
fn entries(chapter: &Chapter, page: &Page) -> Vec<String> {
    let entry = |section: &Section| {
        let page = page_url(&chapter.name);
        let (url, title) = match section.level {
            HeadingLevel::H1 => (page, section.title.clone()),
            _ => (format!("{page}#{}", section.id), format!("{}: {}", chapter.title, section.title)),
        };
        format!("[{},{},{}]", json(&url), json(&title), json(section.text.trim()))
    };
    page.sections.iter().map(entry).collect()
}

fn json(text: &str) -> String {
    let mut quoted = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            c if c.is_control() => quoted.push(' '),
            c => quoted.push(c),
        }
    }
    quoted + "\""
}
