//! Reports toolbox calls that may modify a sandbox to the audit log.

use std::fmt;

use atoll_api::access::{Caller, Credential, SandboxFacts};
use atoll_api::ids::SandboxId;
use http::Method;

use crate::message::Request;
use crate::message::fields::Name;
use crate::telemetry::request_info::RequestInfo;

/// A call that may change something, as it is passed on.
#[derive(Debug, Clone)]
pub struct ToolboxCall {
    pub caller: Caller,
    pub sandbox_id: SandboxId,
    /// Below the toolbox, without its query.
    pub path: String,
    /// As `X-Forwarded-For` has them.
    pub addresses: Option<String>,
    pub user_agent: Option<String>,
}

/// Must not block.
pub trait Ledger: fmt::Debug + Send + Sync + 'static {
    fn note(&self, call: ToolboxCall);
}

/// Nothing is noted.
impl Ledger for () {
    fn note(&self, _: ToolboxCall) {}
}

/// Whoever shows no key is known by what they show instead.
pub(crate) fn by(credential: Credential, sandbox: &SandboxFacts) -> Caller {
    let presented = match credential {
        Credential::Caller(caller) => return caller,
        Credential::PreviewToken(_) => "a preview token",
        Credential::SignedPreview(_) => "a signed preview",
        Credential::FileLink(_) => "a link to a file",
        Credential::Token(..) => "a sandbox's token",
        Credential::Ssh(_) => "an SSH token",
        Credential::SshCertificate(_) => "an SSH certificate",
        Credential::Nothing => "nothing",
    };
    let nobody = Caller::nobody();
    Caller { organization_id: sandbox.organization_id, key_name: presented.to_owned(), ..nobody }
}

/// Whether it may change something. A terminal begins with a GET, too.
pub(crate) fn is_change(request: &Request) -> bool {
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
