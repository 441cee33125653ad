//! Serves the manual at `/docs`. The build script renders its pages.

use axum::Router;
use axum::extract::Path;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use http::{HeaderMap, HeaderValue, StatusCode, header};

use crate::file::File;

include!(concat!(env!("OUT_DIR"), "/manual.rs"));

/// The pages load nothing from other origins.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
     font-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'";
/// The pages change with every upgrade.
const CACHE_CONTROL: &str = "no-cache";

pub fn router() -> Router {
    let index = |headers: HeaderMap| async move { serve(&FILES[0], &headers) };
    let by_path = |Path(path): Path<String>, headers: HeaderMap| async move {
        FILES.iter().find(|file| file.path == path).map_or_else(not_found, |file| serve(file, &headers))
    };
    Router::new()
        .route("/docs", get(|| async { Redirect::permanent("/docs/") }))
        .route("/docs/", get(index))
        .route("/docs/{*path}", get(by_path))
}

fn serve(file: &File, headers: &HeaderMap) -> Response {
    file.respond(headers, CACHE_CONTROL, HeaderValue::from_static(POLICY))
}

fn not_found() -> Response {
    let message = "Page not found. See /docs/ for the table of contents.\n";
    (StatusCode::NOT_FOUND, [(header::CONTENT_TYPE, "text/plain; charset=utf-8")], message).into_response()
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::path::Path;

    use atoll_testkit::manual::pages;
    use atoll_testkit::messages::{self, Mention};

    use super::*;

    fn text(file: &File) -> String {
        String::from_utf8(file.decompress().unwrap()).unwrap()
    }

    /// Returns the text between each `before` and the next quotation mark.
    fn values<'a>(text: &'a str, before: &str) -> Vec<&'a str> {
        text.split(before).skip(1).map(|rest| rest.split('"').next().unwrap()).collect()
    }

    #[test]
    fn all_links_resolve() {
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
                let anchors = ids.get(page).unwrap_or_else(|| panic!("{}: no page {link}", file.path));
                assert!(anchor.is_empty() || anchors.contains(anchor), "{}: no section {link}", file.path);
                followed += 1;
            }
        }
        assert!(followed > 100, "{followed}");
    }

    #[test]
    fn links_in_messages_name_a_page_and_its_anchor() {
        let links = messages::links("/docs/");
        for Mention { file, text: link } in &links {
            let (path, anchor) =
                link["/docs/".len()..].split_once('#').unwrap_or((&link["/docs/".len()..], ""));
            let target =
                if path.is_empty() { FILES.first() } else { FILES.iter().find(|page| page.path == path) };
            let html = text(target.unwrap_or_else(|| panic!("{file}: no page {link}")));
            assert!(
                anchor.is_empty() || values(&html, " id=\"").contains(&anchor),
                "{file}: no section {link}"
            );
        }
        assert!(links.len() > 5, "{}", links.len());
    }

    #[test]
    fn the_summary_lists_every_page_under_a_unique_url() {
        let listed: BTreeSet<_> = pages().into_iter().map(|page| page.path).collect();
        let docs = listed.iter().find(|path| path.ends_with("SECURITY.md")).unwrap().parent().unwrap();
        let entries = |dir: &Path| std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        for path in entries(docs).filter(|path| path.is_dir()).flat_map(|dir| entries(&dir)) {
            assert!(listed.contains(&path), "docs/SUMMARY.md lacks {}", path.display());
        }
        assert_eq!(FILES.iter().map(|file| file.path).collect::<BTreeSet<_>>().len(), FILES.len());
    }

    #[test]
    fn relative_links_also_resolve_in_the_source_tree() {
        for page in pages() {
            for link in page.links().filter(|link| !link.contains(':')) {
                let target = page.path.with_file_name(link.split('#').next().unwrap());
                assert!(target.exists(), "{}: {link}", page.path.display());
            }
        }
    }

    #[test]
    fn pages_comply_with_the_content_security_policy() {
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
    fn the_search_index_is_valid_json() {
        let index = FILES.iter().find(|file| file.path == "search.json").unwrap();
        let sections: Vec<[String; 3]> = serde_json::from_slice(&index.decompress().unwrap()).unwrap();
        assert!(sections.iter().any(|[address, title, _]| address == "upgrade" && title == "Upgrade"));
    }
}
