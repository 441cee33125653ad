//! Determines which page made a browser send a request. All previews below one domain are the same site to a
//! browser, so `SameSite` does not keep one sandbox's page from sending the user's cookies to another
//! sandbox.

use atoll_api::preview_host::{PreviewHost, PreviewHostError, PreviewSubject};

use crate::cluster_domain::PreviewDomains;
use crate::message::fields::{Fields, Name};
use crate::message::validation::parse_host;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Initiator {
    /// A non-browser client, or a top-level navigation by the user.
    User,
    /// A page on the requested host.
    SameOrigin,
    /// Another port of the same sandbox.
    SameSandbox,
    /// A page that is not a preview. Browsers attach only cookies that are marked for cross-site use.
    External,
    /// A page from another sandbox, or of unknown origin.
    Foreign,
}

impl Initiator {
    /// Classifies a request. `public_host` is the host that the client requested.
    pub fn classify(
        fields: &Fields,
        public_host: &str,
        preview: &PreviewHost,
        domains: &PreviewDomains,
    ) -> Initiator {
        let site = fields.text(Name::FetchSite);
        // Pages cannot forge this header. Check it first, because a page may hide its origin even from its
        // own host.
        if site == Some("same-origin") {
            return Initiator::SameOrigin;
        }
        let source = match (fields.text(Name::Origin), fields.text(Name::Referer)) {
            (Some(origin), _) => origin,
            (None, _) if is_top_level_navigation(fields) => return Initiator::User,
            // Requests for scripts, images and frames have no `Origin`.
            (None, Some(referer)) => referer,
            (None, None) if matches!(site, Some("same-site" | "cross-site")) => return Initiator::Foreign,
            (None, None) => return Initiator::User,
        };
        let host = source.split_once("://").and_then(|(_, rest)| parse_host(rest.split('/').next()?));
        let Some(host) = host else { return Initiator::Foreign };
        if parse_host(public_host).is_some_and(|public_host| public_host.name == host.name) {
            return Initiator::SameOrigin;
        }
        let has_sandbox_id = matches!(preview.subject, PreviewSubject::Sandbox(_));
        match domains.parse(&host.name) {
            Ok(page) if has_sandbox_id && page.subject == preview.subject => Initiator::SameSandbox,
            Err(PreviewHostError::NotPreview) => Initiator::External,
            _ => Initiator::Foreign,
        }
    }

    /// Returns whether the initiator may read responses to requests that carry the user's cookies.
    pub fn may_send_cookies(self) -> bool {
        matches!(self, Initiator::SameOrigin | Initiator::SameSandbox | Initiator::External)
    }
}

/// Detects a top-level navigation from the fetch metadata. Older browsers, and all browsers on plain HTTP,
/// only indicate that they want a document.
pub fn is_top_level_navigation(fields: &Fields) -> bool {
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
    fn initiator_is_derived_from_browser_headers() {
        let own = format!("https://8000-{ID}.{DOMAIN}:8443");
        let sibling = format!("https://3000-{ID}.{DOMAIN}");
        let foreign = format!("https://8000-{OTHER_ID}.{DOMAIN}");
        let (script, link) = (("sec-fetch-mode", "no-cors"), ("sec-fetch-mode", "navigate"));
        let domains = PreviewDomains { configured: DOMAIN.into(), cluster: Default::default() };
        domains.cluster.set_name(Some("box.example".parse().unwrap()));
        let below_cluster_domain = format!("https://8000-{OTHER_ID}.preview.box.example");
        let evil = format!("{own}.evil");
        for (headers, expected) in [
            (vec![], Initiator::User),
            (vec![("origin", own.as_str())], Initiator::SameOrigin),
            (vec![("origin", &sibling)], Initiator::SameSandbox),
            (vec![("origin", &foreign)], Initiator::Foreign),
            (vec![("origin", &below_cluster_domain)], Initiator::Foreign),
            (vec![("origin", &evil)], Initiator::Foreign),
            (vec![("origin", "https://shop.example")], Initiator::External),
            (vec![("origin", "null")], Initiator::Foreign),
            (vec![("origin", "")], Initiator::Foreign),
            (vec![("referer", &foreign), link], Initiator::User),
            (vec![("referer", &foreign), link, ("sec-fetch-dest", "document")], Initiator::User),
            (vec![("referer", &foreign), link, ("sec-fetch-dest", "iframe")], Initiator::Foreign),
            (vec![("referer", &foreign), ("upgrade-insecure-requests", "1")], Initiator::User),
            (vec![("referer", &foreign)], Initiator::Foreign),
            (vec![("origin", "null"), ("sec-fetch-site", "same-origin")], Initiator::SameOrigin),
            (vec![("referer", &foreign), script], Initiator::Foreign),
            (vec![("referer", &own), script], Initiator::SameOrigin),
            (vec![("sec-fetch-site", "same-site"), script], Initiator::Foreign),
            (vec![("sec-fetch-site", "same-origin"), script], Initiator::SameOrigin),
        ] {
            let host = format!("8000-{ID}.{DOMAIN}:8443");
            let preview = PreviewHost::parse(&parse_host(&host).unwrap().name, DOMAIN).unwrap();
            assert_eq!(
                Initiator::classify(&Fields::from_pairs(&headers), &host, &preview, &domains),
                expected,
                "{headers:?}"
            );
        }
    }
}
