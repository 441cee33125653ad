//! Tests of the REST API from a client's perspective: responses, errors, the OpenAPI document and event
//! sockets.

mod catalogue_responses;
mod credentials;
mod error_responses;
mod events;
mod fakes;
pub(crate) mod fixtures;
mod harness;
mod permissions;
mod reference;
mod regions;
mod routes;
mod sandbox_responses;
mod service;
mod v2;
mod warnings;
mod webhooks;

use std::collections::BTreeMap;
use std::os::linux::net::SocketAddrExt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::access::{Caller, PreviewGrant, SandboxFacts, SshGrant};
use atoll_api::file_link::SigningSecret;
use atoll_api::ids::{
    Generation, NodeId, OrganizationId, RegionOrdinal, RequestId, SandboxId, UserId, WarmPoolId,
};
use atoll_api::permissions::{MemberRole, Permission};
use atoll_api::sandbox::{Desired, Phase, Placement, Resources, SandboxSpec};
use atoll_api::tokens::{ApiKey, SignedPreviewToken, SshToken, TokenHash};
use atoll_api::webhooks::{MessageId, WebhookEvent};
use atoll_api_rest::{BuildProgress, SandboxState, Timestamp};
use atoll_consensus::state::cluster::{
    Activation, ApiKeyRecord, BucketRecord, ClusterState, NodeAddresses, NodeCapacity, NodeCas, NodeRecord,
    OrganizationRecord, RegionRecord, RegistryRecord, SecretRecord, SnapshotKey, SnapshotRecord,
    SnapshotSource, SnapshotState as SnapshotRecordState, WarmPoolRecord, WebhookChange, WebhookRecord,
};
use atoll_consensus::state::outbox::{
    Attempt, BucketChange, Delivery, DeliveryState, Event as OutboxEvent, Message as OutboxMessage,
    SandboxChange, SnapshotChange,
};
use atoll_consensus::state::region::{
    Access, CapturePurpose, Disk, Intervals, NodeHealth, NodeUsage, Quota, ResourceTime, SandboxRecord,
    SavedDisk, Span,
};
use atoll_images::store::{Store, StoreConfig};
use atoll_mesh::dial::{Directory, DirectoryError};
use atoll_ops::audit::{AuditPage, AuditQuery};
use atoll_ops::catalogue::{self, CatalogueOp};
use atoll_ops::cluster::{self, ClusterOp};
use atoll_ops::members::{self, MemberOp};
use atoll_ops::public_state::public_state;
use atoll_ops::regional::{
    self, AccessOp, AuditOp, DiskOp, ListOp, OutboxOp, RegionOp, SandboxOp, SettingsOp, UsageOp, VolumeOp,
};
use atoll_ops::webhooks::{self as hooks, WebhookOp};
use atoll_ops::*;
use atoll_store::build_logs::LogReadMode;
use atoll_store::s3::{Contexts, Issuer};
use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{SinkExt, StreamExt};
use http::{HeaderMap, Method, Request};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Notify;
use tokio_tungstenite::tungstenite::Message;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::*;
use fakes::*;
use fixtures::*;
use harness::*;
use reference::*;

const NAME: &str = "box";
const NOW_MS: u64 = 1_700_000_000_000;
