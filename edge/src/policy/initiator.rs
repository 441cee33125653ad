//! Determines which page made a browser send a request. All previews below one domain are the same site to a
//! browser, so `SameSite` does not keep one sandbox's page from sending the user's cookies to another
//! sandbox.

use atoll_api::preview_host::{PreviewHost, PreviewHostError, PreviewSubject};

use crate::message::fields::{Fields, Name};
use crate::message::validation::parse_host;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Initiator {
    /// No browser, or a person who has typed the address or followed a link.
    User,
    /// A page of the very host that is asked.
    Own,
    /// Another port of the same sandbox.
    SameSandbox,
    /// No preview at all. Browsers send it only those cookies that a program has marked as meant for other sites.
    Elsewhere,
    /// Of another sandbox, or one that does not say whose it is.
    Foreign,
}

impl Initiator {
    /// `public_host`: what the client calls us.
    pub fn of(fields: &Fields, public_host: &str, preview: &PreviewHost, domain: &str) -> Initiator {
        let site = fields.text(Name::FetchSite);
        // No page can write that. A page may hide its name, also from its own host.
        if site == Some("same-origin") {
            return Initiator::Own;
        }
        let source = match (fields.text(Name::Origin), fields.text(Name::Referer)) {
            (Some(origin), _) => origin,
            (None, _) if is_opened_by_a_person(fields) => return Initiator::User,
            // Scripts, pictures and frames are asked for without an origin.
            (None, Some(referer)) => referer,
            (None, None) if matches!(site, Some("same-site" | "cross-site")) => return Initiator::Foreign,
            (None, None) => return Initiator::User,
        };
        let host = source.split_once("://").and_then(|(_, rest)| parse_host(rest.split('/').next()?));
        let Some(host) = host else { return Initiator::Foreign };
        if parse_host(public_host).is_some_and(|public_host| public_host.name == host.name) {
            return Initiator::Own;
        }
        let is_named = matches!(preview.subject, PreviewSubject::Sandbox(_));
        match PreviewHost::parse(&host.name, domain) {
            Ok(page) if is_named && page.subject == preview.subject => Initiator::SameSandbox,
            Err(PreviewHostError::NotPreview) => Initiator::Elsewhere,
            _ => Initiator::Foreign,
        }
    }

    /// Whether it may read what was asked for with the visitor's cookies.
    pub fn may_send_cookies(self) -> bool {
        matches!(self, Initiator::Own | Initiator::SameSandbox | Initiator::Elsewhere)
    }
}

/// Browsers say so, but older ones, and all of them on plain HTTP, only as far as they ask for a document.
pub fn is_opened_by_a_person(fields: &Fields) -> bool {
    match fields.get(Name::FetchMode) {
        Some(mode) => {
            mode == b"navigate" && fields.get(Name::FetchDest).is_none_or(|dest| dest == b"document")
        }
        None => fields.has(Name::UpgradeInsecureRequests),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOMAIN: &str = "p.example";
    const ID: &str = "00000000-0000-8000-8000-000000000000";
    const OTHER_ID: &str = "00000000-0000-8000-8000-000000000001";

    #[test]
    fn a_request_is_for_the_page_that_its_browser_names() {
        let own = format!("https://8000-{ID}.{DOMAIN}:8443");
        let sibling = format!("https://3000-{ID}.{DOMAIN}");
        let foreign = format!("https://8000-{OTHER_ID}.{DOMAIN}");
        let (script, link) = (("sec-fetch-mode", "no-cors"), ("sec-fetch-mode", "navigate"));
        let evil = format!("{own}.evil");
        for (given, expected) in [
            (vec![], Initiator::User),
            (vec![("origin", own.as_str())], Initiator::Own),
            (vec![("origin", &sibling)], Initiator::SameSandbox),
            (vec![("origin", &foreign)], Initiator::Foreign),
            (vec![("origin", &evil)], Initiator::Foreign),
            (vec![("origin", "https://shop.example")], Initiator::Elsewhere),
            (vec![("origin", "null")], Initiator::Foreign),
            (vec![("origin", "")], Initiator::Foreign),
            (vec![("referer", &foreign), link], Initiator::User),
            (vec![("referer", &foreign), link, ("sec-fetch-dest", "document")], Initiator::User),
            (vec![("referer", &foreign), link, ("sec-fetch-dest", "iframe")], Initiator::Foreign),
            (vec![("referer", &foreign), ("upgrade-insecure-requests", "1")], Initiator::User),
            (vec![("referer", &foreign)], Initiator::Foreign),
            (vec![("origin", "null"), ("sec-fetch-site", "same-origin")], Initiator::Own),
            (vec![("referer", &foreign), script], Initiator::Foreign),
            (vec![("referer", &own), script], Initiator::Own),
            (vec![("sec-fetch-site", "same-site"), script], Initiator::Foreign),
            (vec![("sec-fetch-site", "same-origin"), script], Initiator::Own),
        ] {
            let host = format!("8000-{ID}.{DOMAIN}:8443");
            let preview = PreviewHost::parse(&parse_host(&host).unwrap().name, DOMAIN).unwrap();
            assert_eq!(Initiator::of(&Fields::of(&given), &host, &preview, DOMAIN), expected, "{given:?}");
        }
    }
}
