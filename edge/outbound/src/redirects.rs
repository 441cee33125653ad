//! Follows redirects. reqwest's redirect hook is synchronous, so it cannot resolve the target of a proxied request.

use reqwest::header::{AUTHORIZATION, LOCATION};
use reqwest::{Client, RequestBuilder, Response, Url};

use crate::{GuardedClient, is_http, root_cause};

const REDIRECTS_MAX: usize = 10;
/// Several times the length of a presigned storage URL.
const LOCATION_BYTES_MAX: usize = 16 << 10;

impl GuardedClient {
    /// Sends a GET or HEAD request, and applies the policy to every redirect. A redirect may lead to plain HTTP only
    /// from plain HTTP, and only if `allows_plain_http` accepts its target.
    pub async fn fetch(
        &self,
        build: impl FnOnce(&Client) -> RequestBuilder,
        allows_plain_http: impl Fn(&Url) -> bool,
    ) -> Result<Response, String> {
        self.fetch_checked(build, allows_plain_http, |_| Ok(())).await
    }

    /// Like [`GuardedClient::fetch`], but `check` must also accept each URL before its host is resolved.
    pub async fn fetch_checked(
        &self,
        build: impl FnOnce(&Client) -> RequestBuilder,
        allows_plain_http: impl Fn(&Url) -> bool,
        check: impl Fn(&Url) -> Result<(), String>,
    ) -> Result<Response, String> {
        let mut request = build(&self.direct).build().map_err(|error| root_cause(&error))?;
        for _ in 0..=REDIRECTS_MAX {
            check(request.url())?;
            let client = self.client_for(request.url()).await?;
            let attempt = request.try_clone().expect("GET and HEAD requests have no body");
            let response = client.execute(attempt).await.map_err(|error| root_cause(&error))?;
            let Some(target) = redirect_target(&response)? else { return Ok(response) };
            if target.scheme() != "https"
                && (request.url().scheme() == "https" || !allows_plain_http(&target))
            {
                return Err("refusing a redirect to plain HTTP".to_owned());
            }
            if target.origin() != request.url().origin() {
                request.headers_mut().remove(AUTHORIZATION);
            }
            *request.url_mut() = target;
        }
        Err("too many redirects".to_owned())
    }
}

/// Returns the HTTP or HTTPS URL that the response redirects to, if any.
fn redirect_target(response: &Response) -> Result<Option<Url>, String> {
    let is_redirect = matches!(response.status().as_u16(), 301..=303 | 307 | 308);
    let Some(location) = response.headers().get(LOCATION).filter(|_| is_redirect) else { return Ok(None) };
    if location.len() > LOCATION_BYTES_MAX {
        return Err(format!("refusing a redirect to a URL of more than {LOCATION_BYTES_MAX} bytes"));
    }
    let location = str::from_utf8(location.as_bytes()).ok();
    match location.and_then(|location| response.url().join(location).ok()) {
        // Besides being useless, a nested `blob:` URL makes `Url::origin` take quadratic time and memory.
        Some(target) if !is_http(&target) => {
            Err("refusing a redirect to a URL that is neither HTTP nor HTTPS".to_owned())
        }
        target => Ok(target),
    }
}
