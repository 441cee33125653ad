//! Downloads for ADD. Requests come from the node rather than a sandbox, so the registry host policy applies.

use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::StreamExt;
use reqwest::header::LAST_MODIFIED;
use reqwest::{Client, Url};

use crate::store::{HostPolicy, Resolver};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const REDIRECTS_MAX: usize = 10;
pub const DOWNLOAD_BYTES_MAX: u64 = 8 << 30;

#[derive(Debug)]
pub struct Downloads {
    http: Client,
    policy: HostPolicy,
}

impl Downloads {
    pub fn new(policy: HostPolicy) -> Result<Downloads, String> {
        let redirect_policy = policy.clone();
        let redirects = reqwest::redirect::Policy::custom(move |attempt| {
            let host = attempt.url().host_str().unwrap_or_default().to_owned();
            let is_downgrade = attempt.url().scheme() != "https"
                && attempt.previous().iter().any(|url| url.scheme() == "https");
            if !redirect_policy.permits_host(&host) {
                attempt.error(redirect_policy.denial_message(&host))
            } else if attempt.previous().len() > REDIRECTS_MAX {
                attempt.error("too many redirects")
            } else if is_downgrade {
                attempt.error("refusing a redirect from HTTPS to HTTP")
            } else {
                attempt.follow()
            }
        });
        let http = Client::builder()
            .dns_resolver(Arc::new(Resolver(Arc::new(policy.clone()))))
            .user_agent(concat!("atoll/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(READ_TIMEOUT)
            .redirect(redirects)
            .build()
            .map_err(|error| format!("cannot set up TLS: {error}"))?;
        Ok(Downloads { http, policy })
    }

    /// Writes the whole response body to `out`. Returns `Last-Modified` in Unix seconds, or 0 if the server sends none.
    pub async fn fetch(&self, url: &str, out: &mut (dyn Write + Send)) -> Result<i64, String> {
        let url: Url = url.parse().map_err(|error| format!("{url} is not a URL: {error}"))?;
        let host = url.host_str().unwrap_or_default();
        if !self.policy.permits_host(host) {
            return Err(self.policy.denial_message(host));
        }
        let redacted = redact(&url);
        let failed = |error: reqwest::Error| format!("{redacted}: {}", root_cause(&error));
        let response = self.http.get(url.clone()).send().await.map_err(failed)?;
        if !response.status().is_success() {
            return Err(format!("{redacted} answers {}", response.status()));
        }
        let modified = response
            .headers()
            .get(LAST_MODIFIED)
            .and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
        let mut bytes = 0;
        let mut chunks = response.bytes_stream();
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(failed)?;
            bytes += chunk.len() as u64;
            if bytes > DOWNLOAD_BYTES_MAX {
                return Err(format!("{redacted} has more than {DOWNLOAD_BYTES_MAX} bytes"));
            }
            out.write_all(&chunk).map_err(|error| format!("write {redacted}: {error}; free some disk"))?;
        }
        let since = modified.and_then(|modified| modified.duration_since(SystemTime::UNIX_EPOCH).ok());
        Ok(since.map_or(0, |since| since.as_secs() as i64))
    }
}

/// Formats `url` without its user, password and query, which may be secret.
fn redact(url: &Url) -> String {
    let mut redacted = url.clone();
    let _ = redacted.set_password(None);
    let _ = redacted.set_username("");
    redacted.set_query(None);
    redacted.to_string()
}

fn root_cause(error: &dyn std::error::Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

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
        let _ = rustls::crypto::ring::default_provider().install_default();
        let policy = HostPolicy::PublicOrListed(allowlist.iter().map(|host| (*host).to_owned()).collect());
        let mut out = Vec::new();
        let modified = Downloads::new(policy).unwrap().fetch(&url, &mut out).await?;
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

        assert_eq!(error, format!("http://127.0.0.1:{port}/none answers 404 Not Found"));
        assert!(fetch(&[], "http://".into()).await.unwrap_err().contains("is not a URL"));
    }
}
