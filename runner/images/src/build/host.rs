//! The interface between a build and its node, which has the blob store and runs the commands.

use std::fmt;
use std::fs::File;

use async_trait::async_trait;
use atoll_api::isolation::Isolation;
use atoll_runtime::{Digest, Image, Layer};

use super::BuildError;
use super::cache_locks::Folders;
use super::log::BuildLog;
use super::plan::{RunStep, StageConfig};
use crate::store::Credentials;

/// Decides which images a build may use. The node does so for the organization that requested the build.
#[async_trait]
pub trait BaseAccess: fmt::Debug + Send + Sync + 'static {
    /// Whether the build may start from, or copy from, an image that the Dockerfile names. An error is the reason, and
    /// appears in the build's log.
    async fn admit(&self, reference: &str) -> Result<Admitted, String>;
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admitted {
    /// The reference to pull: the name itself, or what it stands for in this organization.
    pub reference: String,
    /// Tried in turn for as long as the registry denies access. If empty, the pull is anonymous.
    pub identities: Vec<Credentials>,
}

/// Takes names literally and pulls without credentials.
#[derive(Debug, Clone, Copy)]
pub struct AnonymousAccess;

#[async_trait]
impl BaseAccess for AnonymousAccess {
    async fn admit(&self, reference: &str) -> Result<Admitted, String> {
        Ok(Admitted { reference: reference.to_owned(), identities: Vec::new() })
    }
}

/// An image that a stage starts from or copies from.
#[derive(Debug, Clone)]
pub struct BaseImage {
    pub image: Image,
    /// The whole configuration, which includes `image.config`.
    pub config: StageConfig,
}

/// How a command ended, and what it left behind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ran {
    pub exit_code: i64,
    /// What differs from the image it ran on; absent when the command failed.
    pub layer: Option<Layer>,
}

/// The result of a step: a layer, or `None` if it changed nothing.
pub type Made = Option<Layer>;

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
    async fn fetch(&self, url: &str, into: File) -> Result<i64, BuildError>;
    /// The locks of the caches that RUNs on this host share.
    fn folders(&self) -> &Folders;
    /// Runs a command on `image` until it exits, and writes its output to `log`. Nothing that it started outlives the
    /// step, even if the future is dropped.
    async fn run(
        &self,
        image: &Image,
        run: &RunStep,
        isolation: Isolation,
        log: &BuildLog,
    ) -> Result<Ran, BuildError>;
    /// The remembered result of the step with this key, if its layer still exists.
    async fn cached(&self, key: &Digest) -> Option<Made>;
    async fn remember(&self, key: &Digest, made: &Made);
    /// Adds an image to the store, from its OCI configuration and layers that the store already has.
    async fn add_image(&self, config: Vec<u8>, layers: &[Layer]) -> Result<Image, BuildError>;
}
