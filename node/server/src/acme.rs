//! Serves ACME HTTP-01 challenges (RFC 8555). The response depends only on the token and the thumbprint of
//! the cluster's account key, so any node can respond without per-challenge state. It is useful only to the
//! holder of that key.

use atoll_consensus::ClusterGroup;
use axum::Router;
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;

const TOKEN_BYTES_MAX: usize = 256;

pub fn router(cluster: ClusterGroup) -> Router {
    Router::new().route("/.well-known/acme-challenge/{token}", get(serve_challenge)).with_state(cluster)
}

async fn serve_challenge(State(cluster): State<ClusterGroup>, Path(token): Path<String>) -> Response {
    let thumbprint = cluster.read(|state| Some(state.acme_account.as_ref()?.thumbprint.clone()));
    match thumbprint.and_then(|thumbprint| key_authorization(&token, &thumbprint)) {
        Some(response) => ([(header::CONTENT_TYPE, "application/octet-stream")], response).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

fn key_authorization(token: &str, thumbprint: &str) -> Option<String> {
    let is_token = (1..=TOKEN_BYTES_MAX).contains(&token.len())
        && token.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'));
    is_token.then(|| format!("{token}.{thumbprint}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_tokens_are_rejected() {
        assert_eq!(key_authorization("aB-_9", "print").as_deref(), Some("aB-_9.print"));
        for bad in ["", "a.b", "<b>", "a b", "é", &"x".repeat(257)] {
            assert_eq!(key_authorization(bad, "print"), None, "{bad}");
        }
    }
}
