//! One request, whoever forwards it: how it reached us, and what the log, the operator's collector and the counters are told of it.

use std::time::Instant;

use atoll_api::ids::{RequestId, SandboxId};
use tracing::Span;

use crate::message::Request;
use crate::message::fields::Name;
use crate::message::validation::Host;
use crate::pingora_path::Doors;
use crate::policy::client_info::Approach;
use crate::telemetry::access_log;
use crate::telemetry::metrics::Door;
use crate::telemetry::span;

pub struct Visit {
    pub started: Instant,
    pub request_id: RequestId,
    pub approach: Approach,
    /// Known when the head has been checked.
    pub host: Option<Host>,
    pub door: Door,
    /// Whose program or daemon it is for, once it may go there.
    pub sandbox_id: Option<SandboxId>,
    /// What looks like an API key is none of this cluster, and so the program's own.
    pub is_key_unknown: bool,
    /// For the operator's collector. Disabled if there is none.
    pub traced: Span,
}

/// How a request ended.
pub struct Ending<'a> {
    pub request: &'a Request,
    /// 0 if there was no answer.
    pub status: u16,
    pub sent_bytes: usize,
    pub error: Option<&'a dyn std::fmt::Display>,
}

impl Visit {
    pub fn new() -> Visit {
        Visit {
            started: Instant::now(),
            request_id: RequestId::from_random(rand::random()),
            approach: Approach::default(),
            host: None,
            door: Door::NONE,
            sandbox_id: None,
            is_key_unknown: false,
            traced: Span::none(),
        }
    }

    pub fn begin(&mut self, doors: &Doors, request: &Request, approach: Approach) {
        if let Some(request_id) = request.fields.text(Name::RequestId).and_then(|text| text.parse().ok()) {
            self.request_id = request_id;
        }
        self.traced = span::begin(&*doors.traces, request, approach.transport, &self.request_id);
        self.approach = approach;
    }

    /// What the client calls us: the host that a trusted proxy was asked for, or the request's own.
    pub fn public_host(&self) -> &str {
        let own = self.host.as_ref().map_or("", |host| host.text.as_str());
        self.approach.host.as_deref().unwrap_or(own)
    }

    pub fn end(&mut self, doors: &Doors, ending: &Ending<'_>) {
        let Ending { request, status, sent_bytes, error } = *ending;
        let elapsed = self.started.elapsed();
        doors.traffic.count(self.door, status, (status != 101).then_some(elapsed));
        span::end(&mut self.traced, status);
        let took_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        if let Some(log) = &doors.access_log {
            log.note(access_log::access(self, ending, took_ms));
        }
        tracing::debug!(
            request_id = %self.request_id,
            method = %request.method,
            path = request.path(),
            status,
            elapsed_ms = took_ms,
            error = error.map(tracing::field::display),
            sent_bytes,
            "request done"
        );
    }
}
