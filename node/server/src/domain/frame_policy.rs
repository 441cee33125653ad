//! Lets the dashboard embed previews below the cluster's domain. Its Content Security Policy is built at startup, and
//! names only the configured preview domain.

use atoll_consensus::ClusterGroup;
use axum::Router;
use axum::extract::State;
use axum::response::Response;
use http::HeaderValue;
use http::header::CONTENT_SECURITY_POLICY;

pub fn allow_preview_frames(pages: Router, cluster: ClusterGroup) -> Router {
    pages.layer(axum::middleware::map_response_with_state(cluster, extend_policy))
}

async fn extend_policy(State(cluster): State<ClusterGroup>, mut response: Response) -> Response {
    let domain = cluster.read(|state| Some(state.cluster_domain.as_ref()?.settings.name.preview_domain()));
    let policy = response.headers().get(CONTENT_SECURITY_POLICY).and_then(|policy| policy.to_str().ok());
    let extended = domain
        .zip(policy)
        .map(|(domain, policy)| policy.replace("frame-src ", &format!("frame-src *.{domain} ")));
    if let Some(policy) = extended.and_then(|policy| HeaderValue::try_from(policy).ok()) {
        response.headers_mut().insert(CONTENT_SECURITY_POLICY, policy);
    }
    response
}
