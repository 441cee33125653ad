//! Downloads for ADD. Requests come from the node rather than a sandbox, so the registry host policy applies
//! in addition to the organization's egress policy.

use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use atoll_api::egress::{EgressPolicy, HTTP_PORTS, HttpRequest};
use atoll_outbound::{GuardedClient, root_cause};
use futures_util::StreamExt;
use reqwest::Url;
use reqwest::header::LAST_MODIFIED;

use super::BuildError;
use crate::store::HostPolicy;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const READ_TIMEOUT: Duration = Duration::from_secs(60);
pub const DOWNLOAD_BYTES_MAX: u64 = 8 << 30;

#[derive(Debug)]
pub struct Downloads {
    http: GuardedClient,
}

impl Downloads {
    pub fn new(policy: HostPolicy) -> Result<Downloads, String> {
        let http = GuardedClient::new(Arc::new(policy), |http| {
            http.user_agent(concat!("atoll/", env!("CARGO_PKG_VERSION")))
                .connect_timeout(CONNECT_TIMEOUT)
                .read_timeout(READ_TIMEOUT)
        });
        Ok(Downloads { http: http.map_err(|error| format!("cannot set up TLS: {error}"))? })
    }

    /// Writes the whole response body to `out`. Returns `Last-Modified` in Unix seconds, or 0 if the server sends none.
    pub async fn fetch(
        &self,
        url: &str,
        egress: &EgressPolicy,
        out: &mut (dyn Write + Send),
    ) -> Result<i64, BuildError> {
        let url: Url =
            url.parse().map_err(|error| BuildError::Host(format!("{url} is not a URL: {error}")))?;
        let redacted = redact(&url);
        let failed = |reason: String| BuildError::Host(format!("{redacted}: {reason}"));
        let check = |url: &Url| check_egress(egress, url);
        let response =
            self.http.fetch_checked(|http| http.get(url), |_| true, check).await.map_err(failed)?;
        if !response.status().is_success() {
            return Err(BuildError::Host(format!("{redacted} returned {}", response.status())));
        }
        let modified = response
            .headers()
            .get(LAST_MODIFIED)
            .and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
        let mut bytes = 0;
        let mut chunks = response.bytes_stream();
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(|error| failed(root_cause(&error)))?;
            bytes += chunk.len() as u64;
            if bytes > DOWNLOAD_BYTES_MAX {
                return Err(BuildError::Host(format!("{redacted} has more than {DOWNLOAD_BYTES_MAX} bytes")));
            }
            out.write_all(&chunk).map_err(|error| BuildError::io(&format!("save {redacted}"), error))?;
        }
        let since = modified.and_then(|modified| modified.duration_since(SystemTime::UNIX_EPOCH).ok());
        Ok(since.map_or(0, |since| since.as_secs() as i64))
    }
}

fn check_egress(egress: &EgressPolicy, url: &Url) -> Result<(), String> {
    let request = HttpRequest::new("GET", url.path());
    // HTTP rules hold only on their ports, and only if the server receives the path that they matched.
    let is_inspectable =
        request.path() == url.path() && url.port().is_none_or(|port| HTTP_PORTS.contains(&port));
    egress.check_host(url.host_str().unwrap_or_default(), is_inspectable.then_some(&request))
}

/// Formats `url` without its user, password and query, which may be secret.
fn redact(url: &Url) -> String {
    let mut redacted = url.clone();
    let _ = redacted.set_password(None);
    let _ = redacted.set_username("");
    redacted.set_query(None);
    redacted.to_string()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use atoll_api::egress::Action;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a server that redirects `/to?URL`, returns 404 for `/none` and echoes any other path.
    async fn server() -> (u16, Arc<AtomicUsize>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (port, requests) = (listener.local_addr().unwrap().port(), Arc::new(AtomicUsize::new(0)));
        let count = requests.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                count.fetch_add(1, Ordering::SeqCst);
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    request.push(stream.read_u8().await.unwrap());
                }
                let request = String::from_utf8(request).unwrap();
                let path = request.split(' ').nth(1).unwrap();
                let (status, header) = match path.split_once('?') {
                    Some(("/to", url)) => ("302 Found", format!("Location: {url}\r\n")),
                    _ if path == "/none" => ("404 Not Found", String::new()),
                    _ => ("200 OK", "Last-Modified: Fri, 24 May 2013 00:00:00 GMT\r\n".to_owned()),
                };
                let response = format!(
                    "HTTP/1.1 {status}\r\n{header}Content-Length: {}\r\nConnection: close\r\n\r\n{path}",
                    path.len()
                );
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        (port, requests)
    }

    async fn fetch(allowlist: &[&str], url: String) -> Result<(String, i64), String> {
        atoll_certs::crypto_provider::install();
        let policy = HostPolicy::PublicOrListed(allowlist.iter().map(|host| (*host).to_owned()).collect());
        let mut out = Vec::new();
        let modified = Downloads::new(policy).unwrap().fetch(&url, &EgressPolicy::default(), &mut out).await;
        let modified = modified.map_err(|error| error.to_string())?;
        Ok((String::from_utf8(out).unwrap(), modified))
    }

    #[tokio::test]
    async fn private_host_requires_allowlisting() {
        let (port, requests) = server().await;
        let (address, name) = (format!("http://127.0.0.1:{port}"), format!("http://localhost:{port}"));

        for url in [format!("{address}/x"), format!("{name}/x")] {
            let error = fetch(&[], url).await.unwrap_err();
            assert!(error.contains("runtime.private_registries"), "{error}");
        }
        assert_eq!(requests.load(Ordering::SeqCst), 0);
        assert_eq!(fetch(&["127.0.0.1"], format!("{address}/x")).await, Ok(("/x".into(), 1_369_353_600)));

        // A redirect from an allowed host does not bypass the policy.
        let error = fetch(&["localhost"], format!("{name}/to?{address}/x")).await.unwrap_err();
        assert!(error.contains("runtime.private_registries"), "{error}");
        assert_eq!(requests.load(Ordering::SeqCst), 2);
        let both = fetch(&["localhost", "127.0.0.1"], format!("{name}/to?{address}/y")).await;
        assert_eq!(both.unwrap().0, "/y");
    }

    #[tokio::test]
    async fn errors_omit_url_credentials() {
        let (port, _) = server().await;

        let error =
            fetch(&["127.0.0.1"], format!("http://me:secret@127.0.0.1:{port}/none")).await.unwrap_err();

        assert_eq!(error, format!("http://127.0.0.1:{port}/none returned 404 Not Found"));
        assert!(fetch(&[], "http://".into()).await.unwrap_err().contains("is not a URL"));
    }

    #[tokio::test]
    async fn egress_policy_applies_to_downloads_and_their_redirects() {
        atoll_certs::crypto_provider::install();
        let (port, requests) = server().await;
        let (allowed, denied) = (format!("http://127.0.0.1:{port}"), format!("http://localhost:{port}"));
        let egress = EgressPolicy::parse(&["allow 127.0.0.1"], Action::Deny, false).unwrap();
        let downloads = Downloads::new(HostPolicy::AllowAll).unwrap();

        for url in [format!("{denied}/x"), format!("{allowed}/to?{denied}/x")] {
            let error = downloads.fetch(&url, &egress, &mut std::io::sink()).await.unwrap_err();
            assert!(error.to_string().contains("default deny"), "{error}");
        }
        assert_eq!(requests.load(Ordering::SeqCst), 1);
    }
}
