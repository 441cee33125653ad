//! `/docs`: the manual, as pages that `build.rs` has made of `docs/`.

use axum::Router;
use axum::extract::Path;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use http::{HeaderMap, HeaderValue, StatusCode, header};

use crate::file::File;

include!(concat!(env!("OUT_DIR"), "/manual.rs"));

/// Everything is here, and nothing else is loaded.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
     frame-ancestors 'none'; base-uri 'none'; form-action 'none'";
/// Pages change with the program.
const LASTS: &str = "no-cache";

pub fn router() -> Router {
    let first = |headers: HeaderMap| async move { shown(&FILES[0], &headers) };
    let other = |Path(path): Path<String>, headers: HeaderMap| async move {
        match page(&path) {
            Some(file) if file.path == path => shown(file, &headers),
            Some(file) => Redirect::permanent(&format!("/docs/{}", file.path)).into_response(),
            None => not_here(),
        }
    };
    Router::new()
        .route("/docs", get(|| async { Redirect::permanent("/docs/") }))
        .route("/docs/", get(first))
        .route("/docs/{*path}", get(other))
}

/// People know pages by the names of their files, too, such as `OPERATING.md`.
fn page(path: &str) -> Option<&'static File> {
    let name = path.to_lowercase();
    let name = [".md", ".html"].iter().find_map(|end| name.strip_suffix(end)).unwrap_or(&name);
    FILES.iter().find(|file| file.path == name)
}

fn shown(file: &File, headers: &HeaderMap) -> Response {
    file.answer(headers, LASTS, HeaderValue::from_static(POLICY))
}

fn not_here() -> Response {
    let words = "There is no such page: see /docs/\n";
    (StatusCode::NOT_FOUND, [(header::CONTENT_TYPE, "text/plain; charset=utf-8")], words).into_response()
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    fn text(file: &File) -> String {
        String::from_utf8(file.text().unwrap()).unwrap()
    }

    /// What stands between `before` and the next quotation mark.
    fn values<'a>(text: &'a str, before: &str) -> Vec<&'a str> {
        text.split(before).skip(1).map(|rest| rest.split('"').next().unwrap()).collect()
    }

    #[test]
    fn every_link_leads_somewhere() {
        let texts: BTreeMap<&str, String> = FILES.iter().map(|file| (file.path, text(file))).collect();
        let ids: BTreeMap<&str, BTreeSet<&str>> =
            texts.iter().map(|(path, text)| (*path, values(text, " id=\"").into_iter().collect())).collect();
        let mut followed = 0;
        for file in FILES.iter().filter(|file| file.media_type.starts_with("text/html")) {
            for link in [" href=\"", " src=\""].iter().flat_map(|before| values(&texts[file.path], before)) {
                if ["https://", "http://", "/dashboard/", "./"].iter().any(|start| link.starts_with(start)) {
                    continue;
                }
                let (page, anchor) = link.split_once('#').unwrap_or((link, ""));
                let page = if page.is_empty() { file.path } else { page };
                let there = ids.get(page).unwrap_or_else(|| panic!("{}: no page {link}", file.path));
                assert!(anchor.is_empty() || there.contains(anchor), "{}: no section {link}", file.path);
                followed += 1;
            }
        }
        assert!(followed > 100, "{followed}");
    }

    #[test]
    fn the_list_of_pages_has_all() {
        let docs = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs")).unwrap();
        let names = docs.map(|file| file.unwrap().file_name().into_string().unwrap());
        for name in names.filter(|name| name.ends_with(".md") && name != "SUMMARY.md") {
            assert!(page(&name).is_some(), "docs/SUMMARY.md lacks {name}");
        }
    }

    #[test]
    fn nothing_is_loaded_from_elsewhere() {
        for file in FILES.iter().filter(|file| file.media_type.starts_with("text/html")) {
            let text = text(file);
            assert!(
                !text.contains(" style=\"") && !text.contains("<style"),
                "{}: the policy forbids it",
                file.path
            );
            for loaded in values(&text, " src=\"") {
                assert!(FILES.iter().any(|file| file.path == loaded), "{}: {loaded}", file.path);
            }
        }
    }

    #[test]
    fn what_search_reads_is_json() {
        let index = FILES.iter().find(|file| file.path == "search.json").unwrap();
        let sections: Vec<[String; 3]> = serde_json::from_slice(&index.text().unwrap()).unwrap();
        assert!(
            sections
                .iter()
                .any(|[address, title, _]| address.starts_with("operating#") && title.contains("Upgrading"))
        );
    }
}
