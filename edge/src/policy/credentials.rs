//! Extracts the credentials from a request, in the order in which they are tried.

use atoll_api::file_link::FileLink;
use atoll_api::ids::OrganizationId;
use atoll_api::preview_host::PreviewSubject;
use atoll_api::sandbox_token::SandboxToken;
use atoll_api::tokens::{ApiKey, Login, SignedPreviewToken, TokenHash};

use crate::message::fields::{self, Fields, Name};
use crate::policy::cookie::Claim;

pub const QUERY_KEY: &str = "DAYTONA_SANDBOX_AUTH_KEY";
/// The token parameter for browser WebSockets, which cannot set headers.
pub const QUERY_TOKEN: &str = "daytona_token";
const KEY_BYTES: usize = "dtn_".len() + 64;

/// One credential that might admit the request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Presented {
    ApiKey(ApiKey),
    /// A user's login token. Valid only for the toolbox, because previewed applications use similar tokens
    /// for their own users and must not see ours.
    Login(Login),
    SandboxToken(SandboxToken),
    /// Exchanged for a cookie, because the browser's next request will not have the key in its URL.
    TokenInQuery(SandboxToken),
    LegacyTokenInHeader(TokenHash),
    /// Exchanged for a cookie, like [`Presented::TokenInQuery`].
    LegacyTokenInQuery(TokenHash),
    Cookie(Claim),
    /// The token of a signed URL, from the host label or the login callback. Exchanged for a cookie.
    SignedLabel(SignedPreviewToken),
    /// A link signed with a signing key. Grants daemon access to one file.
    FileLink(FileLink),
    /// Always tried last, as the sandbox may be public.
    Anonymous,
}

/// `query_key`, `query_token` and `cookie` have been taken from the request already. Bearer tokens that are not ours are ignored: they are meant
/// for the user's program.
pub fn extract(
    fields: &Fields,
    query_key: Option<&str>,
    query_token: Option<&str>,
    cookie: Option<Claim>,
    subject: Option<&PreviewSubject>,
    link: Option<FileLink>,
) -> Vec<Presented> {
    let mut all = Vec::with_capacity(2);
    let sandbox_token = |text: &str| text.parse().ok().map(Presented::SandboxToken);
    // The organization that a logged-in user is acting for.
    let organization = fields.text(Name::OrganizationId).and_then(|text| text.parse().ok());
    let login = |text: &str| {
        let login = Login::parse(text, organization.map(OrganizationId)).filter(|_| subject.is_none());
        login.map(Presented::Login)
    };
    all.extend(fields.get(Name::Authorization).and_then(bearer).and_then(|text| {
        text.parse().ok().map(Presented::ApiKey).or_else(|| sandbox_token(text)).or_else(|| login(text))
    }));
    let in_header = fields.text(Name::PreviewToken).map(str::trim);
    all.extend(in_header.map(|text| {
        sandbox_token(text).unwrap_or_else(|| Presented::LegacyTokenInHeader(TokenHash::of(text)))
    }));
    all.extend(fields.text(Name::E2bTrafficToken).and_then(sandbox_token));
    all.extend(query_token.and_then(sandbox_token));
    all.extend(query_key.map(|text| {
        text.parse()
            .map_or_else(|_| Presented::LegacyTokenInQuery(TokenHash::of(text)), Presented::TokenInQuery)
    }));
    all.extend(cookie.map(Presented::Cookie));
    if let Some(PreviewSubject::Signed(token)) = subject {
        all.push(Presented::SignedLabel(token.clone()));
    }
    all.extend(link.map(Presented::FileLink));
    all.push(Presented::Anonymous);
    all
}

/// Returns whether an `Authorization` header may contain a valid API key or a token for any sandbox. If
/// `is_key_unknown` is set, the first header is skipped because it already failed the API key lookup.
pub fn has_atoll_credential(fields: &Fields, is_key_unknown: bool) -> bool {
    let is_atoll_credential = |text: &str| {
        // Also match a key with trailing characters, which a script may have appended by mistake.
        text.get(..KEY_BYTES).is_some_and(|key| key.parse::<ApiKey>().is_ok())
            || SandboxToken::is_at_start_of(text)
    };
    fields.all(Name::Authorization).skip(is_key_unknown.into()).filter_map(bearer).any(is_atoll_credential)
}

fn bearer(value: &[u8]) -> Option<&str> {
    let (scheme, key) = fields::ascii(value)?.trim().split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| key.trim())
}

#[cfg(test)]
mod tests {
    use atoll_api::file_link::FileOperation;

    use super::*;

    #[test]
    fn credentials_are_extracted_in_priority_order() {
        let key = ApiKey::from_random([1; 32]);
        let label: SignedPreviewToken = "0123456789abcdef".parse().unwrap();
        let claim = Claim {
            sandbox_id: "00000000-0000-8000-8000-000000000000".parse().unwrap(),
            port: 1,
            expires_at_s: 2,
            source: crate::policy::cookie::Source::Legacy,
        };
        let headers = Fields::from_pairs(&[
            ("authorization", &format!("bearer {}", key.reveal())),
            ("x-daytona-preview-token", "h"),
        ]);

        let link = FileLink {
            operation: FileOperation::Download,
            path: "p".into(),
            expires: "0".into(),
            signature: "s".into(),
        };

        let subject = PreviewSubject::Signed(label.clone());
        let all = extract(&headers, Some("q"), None, Some(claim.clone()), Some(&subject), Some(link.clone()));

        let expected = [
            Presented::ApiKey(key),
            Presented::LegacyTokenInHeader(TokenHash::of("h")),
            Presented::LegacyTokenInQuery(TokenHash::of("q")),
            Presented::Cookie(claim),
            Presented::SignedLabel(label),
            Presented::FileLink(link),
            Presented::Anonymous,
        ];
        assert_eq!(all, expected);
    }

    #[test]
    fn sandbox_token_is_accepted_in_headers_and_query() {
        let token: SandboxToken = "sbx_a.b".parse().unwrap();
        let expected = [Presented::SandboxToken(token), Presented::Anonymous];
        for (name, value) in [("authorization", "Bearer sbx_a.b"), ("x-daytona-preview-token", " sbx_a.b ")] {
            assert_eq!(
                extract(&Fields::from_pairs(&[(name, value)]), None, None, None, None, None),
                expected,
                "{name}"
            );
        }
        assert_eq!(extract(&Fields::default(), None, Some("sbx_a.b"), None, None, None), expected);
        assert_eq!(
            extract(&Fields::default(), None, Some("other"), None, None, None),
            [Presented::Anonymous]
        );
    }

    #[test]
    fn foreign_authorization_header_is_ignored() {
        for value in ["Basic dXNlcjpwdw==", "Bearer", "Bearer dtn_short", "Token dtn_x"] {
            assert_eq!(
                extract(&Fields::from_pairs(&[("authorization", value)]), None, None, None, None, None),
                [Presented::Anonymous],
                "{value}"
            );
        }
    }

    #[test]
    fn login_token_applies_to_toolbox_but_not_previews() {
        let organization = uuid::Uuid::from_u128(7);
        let headers = Fields::from_pairs(&[
            ("authorization", "Bearer eyJ.x.y"),
            ("x-daytona-organization-id", &organization.to_string()),
        ]);
        let login = Login::parse("eyJ.x.y", Some(OrganizationId(organization))).unwrap();
        assert_eq!(
            extract(&headers, None, None, None, None, None),
            [Presented::Login(login), Presented::Anonymous]
        );

        let preview = PreviewSubject::Sandbox("00000000-0000-8000-8000-000000000000".parse().unwrap());
        assert_eq!(extract(&headers, None, None, None, Some(&preview), None), [Presented::Anonymous]);
    }
}
