//! Commits a container's disk as a Docker image. The image exists only in the local engine.

use bollard::models::ContainerConfig;
use bollard::query_parameters::CommitContainerOptionsBuilder;

use crate::docker::engine::Engine;
use crate::image::CommittedImage;
use crate::runtime::RuntimeError;

/// Commits the container. `repository` is only a label for operators; the image is referenced by its
/// immutable ID.
pub(crate) async fn commit(
    engine: &Engine,
    container: &str,
    repository: &str,
) -> Result<CommittedImage, RuntimeError> {
    // The caller decides whether to pause the container.
    let options =
        &CommitContainerOptionsBuilder::default().container(container).repo(repository).pause(false).build();
    let committed = engine
        .request(|docker| async move {
            docker.commit_container(options.clone(), ContainerConfig::default()).await
        })
        .await
        .map_err(|error| error.into_sandbox_error("commit"))?;
    let id = &committed.id;
    let inspected = engine
        .request(|docker| async move { docker.image_history(id).await })
        .await
        .map_err(|error| error.into_host_error("inspect the sandbox's image"))?;
    let bytes = inspected.first().and_then(|layer| u64::try_from(layer.size).ok()).unwrap_or_default();
    Ok(CommittedImage { reference: committed.id.into(), bytes })
}
