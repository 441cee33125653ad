//! Builds the URLs that `atoll api` requests. All of them are below the API URL, because they receive the API key.

use anyhow::{Context, Result, ensure};
use reqwest::Url;
use serde_json::Value;

/// Maps each response field that points to the next page to its query parameter.
const CURSORS: [(&str, &str); 3] =
    [("nextCursor", "cursor"), ("next_cursor", "cursor"), ("nextToken", "nextToken")];

/// Resolves a path, with or without `/api`, or checks a full URL. `base` ends with a slash.
pub(super) fn resolve(base: &Url, path: &str) -> Result<Url> {
    let url = match Url::parse(path) {
        Ok(url) => url,
        Err(_) => {
            let path = path.trim_start_matches('/');
            let path = path.strip_prefix("api/").unwrap_or(path);
            Url::parse(&format!("{base}{path}")).with_context(|| format!("invalid path {path:?}"))?
        }
    };
    ensure!(
        url.as_str().starts_with(base.as_str()),
        "{path} is outside {base}, so it must not receive the API key; pass a path such as `sandbox`, or choose another cluster with --profile"
    );
    Ok(url)
}

/// Returns the URL of the page after `page`, which is the response to `url`.
pub(super) fn next_page(url: &Url, page: &Value) -> Option<Url> {
    for (field, parameter) in CURSORS {
        if let Some(cursor) = page[field].as_str().filter(|cursor| !cursor.is_empty()) {
            return Some(with_parameter(url, parameter, cursor));
        }
    }
    // The audit log also has page numbers, which do not apply once a cursor is in use.
    if url.query_pairs().any(|(name, _)| CURSORS.iter().any(|(_, parameter)| name == *parameter)) {
        return None;
    }
    let (number, count) = (page["page"].as_u64()?, page["totalPages"].as_u64()?);
    (number < count).then(|| with_parameter(url, "page", &(number + 1).to_string()))
}

fn with_parameter(url: &Url, parameter: &str, value: &str) -> Url {
    let mut next = url.clone();
    let others = url.query_pairs().filter(|(name, _)| *name != parameter);
    next.query_pairs_mut().clear().extend_pairs(others).append_pair(parameter, value);
    next
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const BASE: &str = "https://node.example:9101/api/";

    #[test]
    fn only_urls_below_the_api_url_are_resolved() {
        let base = Url::parse(BASE).unwrap();
        for path in
            ["sandbox?a=b", "/sandbox?a=b", "/api/sandbox?a=b", "https://NODE.example:9101/api/sandbox?a=b"]
        {
            assert_eq!(resolve(&base, path).unwrap().as_str(), format!("{BASE}sandbox?a=b"));
        }
        for path in ["//other.example/x", "@other.example", "api-keys"] {
            assert!(resolve(&base, path).unwrap().as_str().starts_with(BASE), "{path}");
        }
        for path in [
            "https://other.example/api/sandbox",
            "http://node.example:9101/api/sandbox",
            "https://node.example:9102/api/sandbox",
            "https://node.example:9101@other.example/api/sandbox",
            "../metrics",
            "a/%2e%2e/..\\metrics",
        ] {
            assert!(resolve(&base, path).is_err(), "{path}");
        }
    }

    #[test]
    fn next_page_follows_cursors_and_page_numbers() {
        for (query, page, expected) in [
            ("cursor=a&limit=1", json!({ "nextCursor": "b&c" }), Some("limit=1&cursor=b%26c")),
            ("", json!({ "next_cursor": "2" }), Some("cursor=2")),
            ("cursor=a", json!({ "nextCursor": null }), None),
            ("page=1", json!({ "page": 1, "totalPages": 2 }), Some("page=2")),
            ("page=2", json!({ "page": 2, "totalPages": 2 }), None),
            ("", json!({ "nextToken": "t", "page": 1, "totalPages": 2 }), Some("nextToken=t")),
            ("nextToken=t", json!({ "page": 1, "totalPages": 2 }), None),
            ("", json!([1]), None),
        ] {
            let next = next_page(&Url::parse(&format!("{BASE}list?{query}")).unwrap(), &page);
            assert_eq!(next.as_ref().and_then(Url::query), expected, "{query} {page}");
        }
    }
}
