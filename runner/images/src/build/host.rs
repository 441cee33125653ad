//! The interface between a build and its node, which has the blob store and runs the commands.

use std::fmt;
use std::fs::File;

use async_trait::async_trait;
use atoll_api::egress::EgressPolicy;
use atoll_api::ids::OrganizationId;
use atoll_api::isolation::Isolation;
use atoll_runtime::{AsyncKeyedMutex, Digest, Image, Layer};

use super::BuildError;
use super::log::BuildLog;
use super::plan::{RunStep, StageConfig};
use crate::store::Credentials;

/// Authorizes a build's use of images and the network on behalf of the organization that requested the build.
#[async_trait]
pub trait BaseAccess: fmt::Debug + Send + Sync + 'static {
    /// Checks that the build may use an image named in FROM or `COPY --from`. The error message appears in
    /// the build log.
    async fn authorize(&self, reference: &str) -> Result<AuthorizedBase, String>;
    /// Protects a layer that the build uses from eviction, for as long as this value exists.
    fn retain(&self, layer: &Layer);
    /// Returns the organization's current egress policy. It is read again for each RUN and each download.
    fn egress_policy(&self) -> Result<EgressPolicy, String>;
    /// Returns the organization whose share of the CPU the build's commands use.
    fn organization_id(&self) -> Option<OrganizationId>;
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthorizedBase {
    /// The reference to pull, after resolving the name within the organization.
    pub reference: String,
    /// Credentials to try in order until the registry grants access. If empty, the pull is anonymous.
    pub identities: Vec<Credentials>,
}

/// Resolves image names unchanged, pulls without credentials, retains nothing and has no egress rules.
#[derive(Debug, Clone, Copy)]
pub struct AnonymousAccess;

#[async_trait]
impl BaseAccess for AnonymousAccess {
    async fn authorize(&self, reference: &str) -> Result<AuthorizedBase, String> {
        Ok(AuthorizedBase { reference: reference.to_owned(), identities: Vec::new() })
    }

    fn retain(&self, _layer: &Layer) {}

    fn egress_policy(&self) -> Result<EgressPolicy, String> {
        Ok(EgressPolicy::default())
    }

    fn organization_id(&self) -> Option<OrganizationId> {
        None
    }
}

/// An image that a stage starts from or copies from.
#[derive(Debug, Clone)]
pub struct BaseImage {
    pub image: Image,
    /// The whole configuration, which includes `image.config`.
    pub config: StageConfig,
}

/// The result of a RUN command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunOutput {
    pub exit_code: i64,
    /// The command's file system changes. Absent if the command failed.
    pub layer: Option<Layer>,
}

/// The result of a step: a layer, or `None` if it changed nothing.
pub type StepOutput = Option<Layer>;

#[async_trait]
pub trait BuildHost: Send + Sync + 'static {
    /// Pulls an image that FROM or `COPY --from` names, and reports the progress to `log`.
    async fn base(
        &self,
        reference: &str,
        access: &dyn BaseAccess,
        log: &BuildLog,
    ) -> Result<BaseImage, BuildError>;
    /// Opens a layer's blob at its start.
    async fn open(&self, layer: &Layer) -> Result<File, BuildError>;
    /// Adds an uncompressed OCI layer to the store.
    async fn add_layer(&self, tar: File) -> Result<Layer, BuildError>;
    /// Downloads a URL. Returns when its content was last modified, in Unix seconds, or 0 if that is unknown.
    async fn fetch(&self, url: &str, egress: &EgressPolicy, into: File) -> Result<i64, BuildError>;
    /// Returns the locks for this host's cache entries: steps and cache mounts.
    fn cache_locks(&self) -> &AsyncKeyedMutex<Digest>;
    /// Runs a command on `image` until it exits, and writes its output to `log`. No process outlives the
    /// step, even if the future is dropped.
    async fn run(
        &self,
        image: &Image,
        run: &RunStep,
        isolation: Isolation,
        organization_id: Option<OrganizationId>,
        egress: &EgressPolicy,
        log: &BuildLog,
    ) -> Result<RunOutput, BuildError>;
    /// Returns the cached output of the step with this key, if its layer still exists.
    async fn cached(&self, key: &Digest) -> Option<StepOutput>;
    async fn cache_step(&self, key: &Digest, output: &StepOutput);
    /// Adds an image to the store, from its OCI configuration and layers that the store already has.
    async fn add_image(&self, config: Vec<u8>, layers: &[Layer]) -> Result<Image, BuildError>;
}
