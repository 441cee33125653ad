//! Reports toolbox calls that may modify a sandbox to the audit log.

use std::fmt;

use atoll_api::access::{Caller, Credential, SandboxFacts};
use atoll_api::ids::SandboxId;
use atoll_api::sandbox_token::Operation;
use http::Method;

use crate::message::Request;
use crate::message::fields::Name;
use crate::telemetry::request_info::RequestInfo;

/// A potentially mutating toolbox call, recorded when it is forwarded.
#[derive(Debug, Clone)]
pub struct ToolboxCall {
    pub caller: Caller,
    pub sandbox_id: SandboxId,
    /// The path within the toolbox, without the query.
    pub path: String,
    /// The addresses in `X-Forwarded-For` format.
    pub addresses: Option<String>,
    pub user_agent: Option<String>,
}

/// A sink for audited toolbox calls. Implementations must not block.
pub trait AuditSink: fmt::Debug + Send + Sync + 'static {
    fn record(&self, call: ToolboxCall);
}

/// Discards all calls.
impl AuditSink for () {
    fn record(&self, _: ToolboxCall) {}
}

/// Returns the caller to audit. A client without an identity is named after its type of credential.
pub(crate) fn caller_for(credential: Credential, sandbox: &SandboxFacts) -> Caller {
    let presented = match credential {
        Credential::Caller(caller) => return caller,
        Credential::LegacyPreviewToken { .. } => "a preview token",
        Credential::Token(grant, _) if grant.has(Operation::Preview) => "a preview token",
        Credential::SignedPreview(_) => "a signed preview",
        Credential::FileLink(_) => "a link to a file",
        Credential::Token(..) => "a sandbox's token",
        Credential::Ssh(_) => "an SSH token",
        Credential::SshCertificate(_) => "an SSH certificate",
        Credential::Anonymous => "nothing",
    };
    let anonymous = Caller::anonymous();
    Caller { organization_id: sandbox.organization_id, key_name: presented.to_owned(), ..anonymous }
}

/// Returns whether the request may modify the sandbox. This includes upgrades, because a terminal starts with
/// a GET.
pub(crate) fn is_mutating(request: &Request) -> bool {
    !matches!(request.method, Method::GET | Method::HEAD) || request.fields.has(Name::Upgrade)
}

pub(crate) fn call(
    caller: Caller,
    sandbox_id: SandboxId,
    request: &Request,
    target: &[u8],
    info: &RequestInfo,
) -> ToolboxCall {
    let path = target.split(|byte| *byte == b'?').next().unwrap_or_default();
    let text = |value: &http::HeaderValue| value.to_str().ok().map(str::to_owned);
    ToolboxCall {
        caller,
        sandbox_id,
        path: String::from_utf8_lossy(path).into_owned(),
        addresses: info.client_info.addresses.as_ref().and_then(text),
        user_agent: request.fields.text(Name::UserAgent).map(str::to_owned),
    }
}
