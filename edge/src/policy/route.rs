//! Routes a request by its host and path alone. Below the preview domain, only the host `api` reaches an API: E2B's,
//! which accepts no cookies.

use std::borrow::Cow;

use atoll_api::ids::SandboxId;
use atoll_api::preview_host::{PreviewHost, PreviewHostError, PreviewSubject};

use crate::message::target::{self, PreviewPath, ToolboxPath, ToolboxTarget};
use crate::message::validation::Host;
use crate::refusal::Refusal;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Route<'a> {
    /// A user's program, or the daemon through its own port.
    Preview(PreviewHost),
    /// A path-based preview, for clients that cannot use the preview host. `rest` is the upstream target, and
    /// lacks a leading `/` if the client omitted it.
    PreviewPath { preview: PreviewHost, prefix: String, rest: &'a [u8] },
    /// A sandbox's daemon. `target` is the path and query to forward.
    Toolbox { sandbox_id: SandboxId, path: ToolboxPath, target: Cow<'a, [u8]> },
    /// This node's API, dashboard and manual.
    Api,
    /// The E2B API at the root of `api.{preview domain}`, where clients look for it by default.
    E2bApi,
}

/// Routes a custom domain. All paths go to the sandbox, except ACME HTTP-01 challenges.
pub fn for_custom_domain(sandbox_id: SandboxId, port: u16, target: &[u8]) -> Route<'static> {
    let is_token = |rest: &[u8]| rest.iter().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'));
    match target.strip_prefix(b"/.well-known/acme-challenge/").is_some_and(is_token) {
        true => Route::Api,
        false => Route::Preview(PreviewHost { port, subject: PreviewSubject::Sandbox(sandbox_id) }),
    }
}

/// `target` is in origin form.
pub fn route<'a>(host: &Host, target: &'a [u8], preview_domain: &str) -> Result<Route<'a>, Refusal> {
    match PreviewHost::parse(&host.name, preview_domain) {
        Ok(preview) => return Ok(Route::Preview(preview)),
        Err(PreviewHostError::Malformed) if is_e2b_api(host, preview_domain) => return Ok(Route::E2bApi),
        Err(PreviewHostError::Malformed) => return Err(Refusal::NoSuchPreview),
        Err(PreviewHostError::NotPreview) => {}
    }
    if let Some(PreviewPath { subject, port, rest }) = target::split_preview(target) {
        let (subject, port) = (String::from_utf8_lossy(subject), String::from_utf8_lossy(port));
        let preview = PreviewHost::from_parts(&port, &subject).map_err(|_| Refusal::NotFound)?;
        let prefix = format!("/preview/{subject}/{port}");
        return Ok(Route::PreviewPath { preview, prefix, rest });
    }
    match target::split_toolbox(target) {
        Some(ToolboxTarget { path, segment, rest }) => {
            let sandbox_id = std::str::from_utf8(segment).ok().and_then(|id| id.parse().ok());
            let sandbox_id = sandbox_id.ok_or(Refusal::SandboxNotFound)?;
            Ok(Route::Toolbox { sandbox_id, path, target: rest })
        }
        None => Ok(Route::Api),
    }
}

fn is_e2b_api(host: &Host, preview_domain: &str) -> bool {
    host.name.strip_prefix("api.").is_some_and(|domain| domain.eq_ignore_ascii_case(preview_domain))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::validation::parse_host;
    use atoll_api::ids::RegionOrdinal;
    use atoll_api::preview_host::PreviewSubject;

    const DOMAIN: &str = "preview.localhost";

    fn id() -> SandboxId {
        SandboxId::new(RegionOrdinal::new(1).unwrap(), [4; 14])
    }

    fn routed<'a>(host: &str, target: &'a str) -> Result<Route<'a>, Refusal> {
        route(&parse_host(host).unwrap(), target.as_bytes(), DOMAIN)
    }

    #[test]
    fn preview_host_takes_precedence_over_path() {
        let preview = Route::Preview(PreviewHost { port: 3000, subject: PreviewSubject::Sandbox(id()) });
        for path in ["/", "/api", "/toolbox/x", "/dashboard"] {
            for host in
                [format!("3000-{}.preview.localhost", id()), format!("3000-{}.PREVIEW.localhost.:9100", id())]
            {
                assert_eq!(routed(&host, path), Ok(preview.clone()), "{host} {path}");
            }
        }
    }

    #[test]
    fn malformed_preview_label_is_rejected() {
        for host in ["x.preview.localhost", "3000.preview.localhost", "0-0123456789abcdef.preview.localhost"]
        {
            assert_eq!(routed(host, "/api/health"), Err(Refusal::NoSuchPreview), "{host}");
        }
    }

    #[test]
    fn api_host_routes_every_path_to_the_e2b_api() {
        for path in ["/v2/sandboxes", "/api/sandbox", "/dashboard", "/toolbox/x/files"] {
            assert_eq!(routed("API.preview.localhost.:9101", path), Ok(Route::E2bApi), "{path}");
        }
        assert_eq!(routed("api.x.preview.localhost", "/"), Err(Refusal::NoSuchPreview));
        assert_eq!(routed("api.example.org", "/"), Ok(Route::Api));
    }

    #[test]
    fn toolbox_is_routed_by_path() {
        for host in ["127.0.0.1:9100", "localhost", "node-1.example", "[::1]"] {
            for (path, target) in [
                (ToolboxPath::Direct, "/files?path=/a"),
                (ToolboxPath::Legacy, "/files?path=/a"),
                (ToolboxPath::V2, "/v2/files?path=/a"),
            ] {
                let request_target = format!("{}/files?path=/a", path.prefix(&id().to_string()));
                let target = target.as_bytes().into();
                let expected = Route::Toolbox { sandbox_id: id(), path, target };
                assert_eq!(routed(host, &request_target), Ok(expected), "{host} {request_target}");
            }
        }
        assert_eq!(routed("localhost", "/toolbox/nope/files"), Err(Refusal::SandboxNotFound));
        assert_eq!(routed("localhost", "/toolbox/%20/files"), Err(Refusal::SandboxNotFound));
        assert_eq!(routed("localhost", "/api/toolbox/nope/toolbox/files"), Err(Refusal::SandboxNotFound));
    }

    #[test]
    fn preview_is_routed_by_path() {
        let preview = PreviewHost { port: 3000, subject: PreviewSubject::Sandbox(id()) };
        let prefix = format!("/preview/{}/3000", id());
        for rest in ["/a?b", "/", "", "?b"] {
            let expected = Route::PreviewPath {
                preview: preview.clone(),
                prefix: prefix.clone(),
                rest: rest.as_bytes(),
            };
            assert_eq!(routed("127.0.0.1:9100", &format!("{prefix}{rest}")), Ok(expected), "{rest}");
        }
        for path in ["/preview/nope/3000/", &format!("/preview/{}/x/", id()), "/preview/%20/3000/"] {
            assert_eq!(routed("localhost", path), Err(Refusal::NotFound), "{path}");
        }
    }

    #[test]
    fn other_paths_route_to_api() {
        for path in [
            "/",
            "/api",
            "/api/sandbox",
            "/dashboard",
            "/docs/",
            "/toolbox",
            "/x",
            "/api/toolbox/x",
            "/api/toolbox/x/toolboxes",
        ] {
            assert_eq!(routed("localhost", path), Ok(Route::Api), "{path}");
        }
        assert_eq!(routed("preview.localhost", "/"), Ok(Route::Api));
    }
}
