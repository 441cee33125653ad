//! Tests against one local server, which acts as the proxy and as every origin.

use axum::extract::Request;
use axum::response::{IntoResponse, Redirect};
use parking_lot::Mutex;

use super::*;

/// Trusts the host `127.0.0.1`. The name `localhost` stands for an intranet host.
struct TestPolicy;

impl AddressPolicy for TestPolicy {
    fn trusts_host(&self, host: &str) -> bool {
        host == "127.0.0.1"
    }

    fn permits(&self, address: IpAddr) -> bool {
        is_public(address)
    }

    fn denial_message(&self, host: &str) -> String {
        format!("{host} is blocked")
    }
}

struct Server {
    port: u16,
    requests: Arc<Mutex<Vec<Request<()>>>>,
}

impl Server {
    /// Starts a server that redirects to the URL in the query string, if there is one.
    async fn start() -> Server {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Server { port: listener.local_addr().unwrap().port(), requests: Arc::default() };
        let requests = server.requests.clone();
        let respond = move |request: Request| async move {
            let redirect = request.uri().query().map(Redirect::temporary);
            requests.lock().push(request.map(drop));
            redirect.map(Redirect::into_response).unwrap_or_default()
        };
        tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
        server
    }

    fn url(&self, host: &str) -> String {
        format!("http://{host}:{}/", self.port)
    }

    /// Fetches `url` with this server as the proxy.
    async fn fetch(&self, url: &str, no_proxy: &str) -> Result<(), String> {
        atoll_certs::crypto_provider::install();
        let proxies = Matcher::builder().all(self.url("a:b@localhost")).no(no_proxy).build_strict().unwrap();
        let client =
            GuardedClient { proxies, ..GuardedClient::new(Arc::new(TestPolicy), |http| http).unwrap() };
        client.fetch(|http| http.get(url).bearer_auth("t"), |url| url.path() != "/tls-only").await.map(drop)
    }

    /// Returns the value of a header in each request so far.
    fn headers(&self, name: &str) -> Vec<String> {
        let value = |request: &Request<()>| {
            request.headers().get(name).map_or("", |value| value.to_str().unwrap()).to_owned()
        };
        self.requests.lock().iter().map(value).collect()
    }
}

#[tokio::test]
async fn proxy_may_have_a_private_address_and_no_proxy_bypasses_it() {
    let server = Server::start().await;

    server.fetch(&server.url("127.0.0.1"), "").await.unwrap();
    server.fetch(&server.url("127.0.0.1"), "127.0.0.0/8").await.unwrap();

    assert_eq!(server.headers("proxy-authorization"), ["Basic YTpi", ""]);
}

#[tokio::test]
async fn private_hosts_are_not_sent_to_the_proxy() {
    let server = Server::start().await;

    for host in ["localhost", "[::ffff:7f00:1]"] {
        for url in [server.url(host), format!("{}?{}", server.url("127.0.0.1"), server.url(host))] {
            assert_eq!(server.fetch(&url, "").await, Err(format!("{host} is blocked")));
        }
    }

    assert_eq!(server.headers("host"), vec![format!("127.0.0.1:{}", server.port); 2]);
}

#[tokio::test]
async fn redirects_keep_credentials_within_the_origin() {
    let (first, second) = (Server::start().await, Server::start().await);

    first
        .fetch(&format!("{}?/next?{}", first.url("127.0.0.1"), second.url("127.0.0.1")), "127.0.0.1")
        .await
        .unwrap();

    assert_eq!(first.headers("authorization"), ["Bearer t"; 2]);
    assert_eq!(second.headers("authorization"), [""]);
}

#[tokio::test]
async fn endless_and_insecure_redirects_fail() {
    let server = Server::start().await;
    let error = async |query: &str| server.fetch(&(server.url("127.0.0.1") + query), "").await.unwrap_err();

    assert_eq!(error(&"?/".repeat(20)).await, "too many redirects");
    assert_eq!(error("?/tls-only").await, "refusing a redirect to plain HTTP");
}

#[tokio::test]
async fn other_schemes_and_long_redirects_are_refused() {
    let server = Server::start().await;
    let origin = server.url("127.0.0.1");
    let redirect_error = async |to: &str| server.fetch(&format!("{origin}?{to}"), "").await.unwrap_err();

    let direct = server.fetch(&origin.replace("http", "ftp"), "").await;
    assert_eq!(direct.unwrap_err(), "only HTTP and HTTPS URLs are supported");
    for url in ["blob:".repeat(3_000) + &origin, origin.replace("http", "ftp"), "data:,text".to_owned()] {
        assert!(server.fetch(&url, "").await.is_err());
        assert_eq!(redirect_error(&url).await, "refusing a redirect to a URL that is neither HTTP nor HTTPS");
    }
    for url in ["blob:".repeat(4_000) + &origin, "/a".repeat(10_000)] {
        assert_eq!(redirect_error(&url).await, "refusing a redirect to a URL of more than 16384 bytes");
    }
    assert_eq!(server.headers("host").len(), 5, "no redirect was followed");
}
