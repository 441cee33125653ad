//! The door as clients see it: every route's answer, every refusal, the document, the socket, the events.

mod catalogue_answers;
mod events;
mod fakes;
pub(crate) mod fixtures;
mod permissions;
mod reference;
mod refusals;
mod routes;
mod sandbox_answers;
mod service;
mod v2;
mod webhooks;
mod world;

use std::collections::BTreeMap;
use std::os::linux::net::SocketAddrExt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::access::{Caller, PreviewGrant, SandboxFacts, SshGrant};
use atoll_api::file_link::SigningSecret;
use atoll_api::ids::{
    Generation, NodeId, OrganizationId, RegionOrdinal, RequestId, SandboxId, UserId, WarmPoolId,
};
use atoll_api::permissions::{MemberRole, Permission};
use atoll_api::sandbox::{Desired, Phase, Placement, Resources, SandboxSpec, Volumes};
use atoll_api::tokens::{ApiKey, SignedPreviewToken, SshToken, TokenHash};
use atoll_api::webhooks::{MessageId, WebhookEvent};
use atoll_api_rest::{BuildProgress, SandboxState, Timestamp};
use atoll_consensus::state::cluster::{
    Activation, ApiKeyRecord, BucketRecord, ClusterState, NodeAddresses, NodeCapacity, NodeCas, NodeRecord,
    OrganizationRecord, RegionRecord, RegistryRecord, SecretRecord, SnapshotKey, SnapshotRecord,
    SnapshotSource, SnapshotState as SnapshotRecordState, WarmPoolRecord, WebhookChange, WebhookRecord,
};
use atoll_consensus::state::outbox::{
    Attempt, BucketChange, Delivery, Event as OutboxEvent, Message as OutboxMessage, Next, SandboxChange,
    SnapshotChange,
};
use atoll_consensus::state::region::{
    CapturePurpose, Checkpoint, Disk, NodeHealth, NodeUsage, Quota, SandboxRecord, Span, Used,
};
use atoll_images::store::{Store, StoreConfig};
use atoll_mesh::dial::{Directory, DirectoryError};
use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{SinkExt, StreamExt};
use http::{HeaderMap, Method, Request};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Notify, Semaphore, broadcast};
use tokio_tungstenite::tungstenite::Message;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::*;
use crate::control::public_state::public_state;
use crate::control::verb::audit::{AuditPage, AuditQuery};
use crate::control::verb::catalogue::{self, CatalogueVerb};
use crate::control::verb::cluster::{self, ClusterVerb};
use crate::control::verb::members::{self, MemberVerb};
use crate::control::verb::sandboxes::{self, SandboxVerb};
use crate::control::verb::webhooks::{self as hooks, WebhookVerb};
use crate::control::verb::*;
use crate::doors::objects::{Contexts, Issuer};
use crate::images::build_logs::Reading;
use fakes::*;
use fixtures::*;
use reference::*;
use world::*;

const NAME: &str = "box";
const NOW_MS: u64 = 1_700_000_000_000;
