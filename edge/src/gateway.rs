//! The configuration and services that every request needs, on either path. Most methods of [`Gateway`] are
//! in `policy`.

use std::path::PathBuf;
use std::sync::Arc;

use atoll_api::preview_host::{PreviewHost, PreviewHostError, PreviewSubject};
use atoll_mesh::dial::{Dial, Directory};

use crate::cluster_domain::PreviewDomains;
use crate::local_reply::{self, Format, LocalReply};
use crate::message::Request;
use crate::message::target::{self, ToolboxPath};
use crate::policy::client_info::TrustedProxies;
use crate::policy::cors;
use crate::policy::fair_share::FairShare;
use crate::policy::keys::EdgeKeys;
use crate::refusal::Refusal;
use crate::server::LoginPage;
use crate::telemetry::access_log::AccessLog;
use crate::telemetry::audit::AuditSink;
use crate::telemetry::metrics::Traffic;
use crate::telemetry::request_info::RequestInfo;
use crate::telemetry::span::Traces;

/// One of the edge's two proxy implementations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyPath {
    /// The edge's own HTTP/1.1 proxy for common requests.
    Fast,
    /// Pingora, which can serve every request.
    Pingora,
}

/// The configuration and services shared by the edge's threads.
#[derive(Clone)]
pub struct Gateway {
    /// The response to every request, if this gateway serves connections over the limit or its node was removed.
    pub rejects_all: Option<Refusal>,
    pub preferred_path: ProxyPath,
    pub preview_domains: PreviewDomains,
    /// Whether browsers see a warning page before a preview.
    pub preview_warning: bool,
    /// Whether a signed link also allows non-HTTP traffic to its port.
    pub preview_tcp: bool,
    /// The page that unauthenticated browsers are redirected to from a private preview. If `None`, they are
    /// rejected.
    pub login_page: Option<Arc<dyn LoginPage>>,
    pub trusted_proxies: TrustedProxies,
    pub api_socket: PathBuf,
    pub keys: EdgeKeys,
    pub directory: Arc<dyn Directory>,
    pub dial: Arc<dyn Dial>,
    pub fair_share: Arc<FairShare>,
    pub traffic: Traffic,
    pub traces: Arc<dyn Traces>,
    pub audit_sink: Arc<dyn AuditSink>,
    pub access_log: Option<Arc<dyn AccessLog>>,
}

impl Gateway {
    /// Builds the error response as JSON or HTML, whichever the client expects.
    pub(crate) fn error_reply(&self, request: &Request, info: &RequestInfo, refusal: &Refusal) -> LocalReply {
        if info.is_e2b {
            let mut reply = local_reply::e2b_refusal(refusal);
            reply.headers.extend(cors::OPEN.map(|(name, value)| (name, value.to_owned())));
            return reply;
        }
        let preview = info.host.as_ref().map(|host| self.preview_domains.parse(&host.name));
        // Signed links and custom domains are not E2B's, and must not reveal the sandbox's ID.
        if let Some(Ok(PreviewHost { subject: PreviewSubject::Sandbox(sandbox_id), .. })) = &preview
            && info.is_e2b_preview
            && Format::negotiate(&request.fields) == Format::Json
        {
            return local_reply::e2b_preview_refusal(refusal, *sandbox_id);
        }
        // Toolbox clients expect JSON regardless of their `Accept` header.
        let toolbox = target::split_toolbox(&request.target).map(|toolbox| toolbox.path);
        let format = if toolbox.is_some() { Format::Json } else { Format::negotiate(&request.fields) };
        let refusal = &if toolbox == Some(ToolboxPath::V2) { refusal.for_v2() } else { refusal.clone() };
        let (path, _) = target::split_query(&request.target);
        let path = String::from_utf8_lossy(&path[..path.len().min(1024)]).into_owned();
        let mut reply = local_reply::refusal(refusal, &path, format, time::OffsetDateTime::now_utc());
        // Cross-origin pages may read successful responses, so they may read errors too.
        let is_preview = preview.is_some_and(|parsed| parsed != Err(PreviewHostError::NotPreview));
        if !is_preview {
            reply.headers.extend(cors::OPEN.map(|(name, value)| (name, value.to_owned())));
        }
        tracing::debug!(request_id = %info.request_id, status = reply.status, %refusal, "refused");
        reply
    }
}
