//! Partial response types, which name only the fields that commands read.
//!
//! A type of `atoll_api_rest` fails to parse if a required field is missing, or if a newer server sends a new
//! variant. That must not break the basic sandbox commands, or hide the ID or key of a resource that was created.

mod sandbox;

use std::collections::BTreeMap;

use serde::Deserialize;

pub use self::sandbox::{Sandbox, State};

#[derive(Deserialize)]
pub struct Identified {
    pub id: String,
}

#[derive(Deserialize)]
pub struct Named {
    pub name: String,
}

#[derive(Deserialize)]
pub struct Link {
    pub url: String,
}

#[derive(Deserialize)]
pub struct NewKey {
    pub value: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NewUser {
    pub api_key: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Page<T> {
    pub items: Vec<T>,
    pub next_cursor: Option<String>,
}

/// The body of an error response, which may come from a proxy.
#[derive(Default, Deserialize)]
pub struct ErrorDetails {
    pub message: Option<String>,
    pub code: Option<String>,
}

/// The fields of `GET /config` that are needed to connect to the gateways.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GatewayConfig {
    pub ssh_gateway_host: String,
    pub ssh_gateway_port: u16,
    pub ssh_gateway_host_keys: Vec<String>,
    #[serde(default)]
    pub region_ssh_hosts: BTreeMap<String, String>,
    pub ca_certificate: Option<String>,
}

/// The response to the toolbox's `POST /process/execute`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Execution {
    pub exit_code: i64,
    /// Both output streams.
    pub result: String,
    pub stdout: Option<String>,
    pub stderr: Option<String>,
    #[serde(default)]
    pub omitted_bytes: u64,
}
