//! `atoll snapshot add`: adds a built-in snapshot to an organization of a running cluster.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use atoll_cluster::membership::bootstrap::optional_snapshot_defaults;
use reqwest::StatusCode;
use serde_json::json;
use tokio::process::Command;

use super::wait_until_active;
use crate::args::ApiArgs;
use crate::client::responses::Identified;
use crate::client::{Client, error_status};
use crate::commands::images;
use crate::host::base_snapshot;
use crate::output::print_line;
use crate::{progress, terminal};

const DAY_SECONDS: u64 = 24 * 3600;
/// The age from which an image probably lacks security updates.
const STALE_DAYS: u64 = 7;

/// Whether an image is known to match this release's build scripts.
#[derive(Clone, Copy)]
enum Recipe {
    Current,
    Unknown,
}

/// `variant` is the snapshot's name without `atoll-`.
pub(super) async fn add(variant: &str, cache_dir: &Path, api: &ApiArgs) -> Result<()> {
    let (client, name) = (Client::new(api)?, format!("atoll-{variant}"));
    let path = format!("/snapshots/{name}");
    // Asking first also reveals a missing login before the long build.
    let (snapshot, outcome) = match client.get::<Identified>(&path).await {
        Ok(existing) => (existing, format!("Snapshot {name} already exists")),
        Err(error) if error_status(&error) == Some(StatusCode::NOT_FOUND) => {
            let layout = cache_dir.join(format!("base/{name}.oci"));
            prepare_image(variant, &layout, cache_dir).await?;
            let image = format!("{name}:built-in");
            images::import_as(&layout, &image, api).await?;
            // Not every image names its user, and only a Dockerfile can set that of a snapshot.
            let (user, resources) = optional_snapshot_defaults(&name);
            let body = json!({
                "name": name,
                "buildInfo": { "dockerfileContent": format!("FROM {image}\nUSER {user}\n") },
                "cpu": resources.cpu,
                "memory": resources.memory_gib,
                "disk": resources.disk_gib,
            });
            (client.post::<Identified>("/snapshots", body).await?, format!("Added snapshot {name}"))
        }
        Err(error) => return Err(error),
    };
    progress::with_spinner("creating the snapshot", wait_until_active(&client, &path))
        .await
        .with_context(|| format!("add {name}; before you try again, run `atoll snapshot delete {name}`"))?;
    print_line(snapshot.id);
    terminal::success(format_args!("{outcome}"));
    Ok(())
}

/// Builds the image if it is missing or comes from other build scripts, and warns if it may still be outdated.
async fn prepare_image(variant: &str, layout: &Path, cache_dir: &Path) -> Result<()> {
    let index = layout.join("index.json");
    // A build would replace the default image of this machine's nodes, and does not change a held image.
    let may_replace = variant != "base" && !layout.with_extension("hold").exists();
    let recipe = if !index.exists() {
        make_image(variant, cache_dir).await?;
        Recipe::Current
    } else if may_replace && base_snapshot::can_build() {
        // This reuses an image from the same scripts. A machine without a mirror can still use an older one.
        make_image(variant, cache_dir).await.map_or(Recipe::Unknown, |()| Recipe::Current)
    } else {
        Recipe::Unknown
    };
    let built = std::fs::metadata(&index).and_then(|metadata| metadata.modified());
    let age = built.with_context(|| format!("read {}", index.display()))?.elapsed().unwrap_or_default();
    if let Some(warning) = outdated_warning(variant, recipe, age) {
        terminal::warn(warning);
    }
    Ok(())
}

fn outdated_warning(variant: &str, recipe: Recipe, age: Duration) -> Option<String> {
    let days = age.as_secs() / DAY_SECONDS;
    let missing = match recipe {
        Recipe::Current if days < STALE_DAYS => return None,
        Recipe::Current => "security updates",
        Recipe::Unknown => "security updates and this release's packages",
    };
    let age = if days == 0 { "less than a day".to_owned() } else { terminal::count(days, "day") };
    Some(format!(
        "using a cached image that is {age} old and may lack {missing}. To replace it, run \
         `sudo atoll image make --update {variant}` and `atoll snapshot delete atoll-{variant}`, and add it again"
    ))
}

/// Only this step runs as root, so the others use the caller's own login.
async fn make_image(variant: &str, cache_dir: &Path) -> Result<()> {
    let atoll = std::env::current_exe().context("find the atoll binary")?;
    let mut command = Command::new(&atoll);
    if !rustix::process::geteuid().is_root() {
        eprintln!("building the image requires root; running `atoll image make {variant}` with sudo");
        command = Command::new("sudo");
        command.arg(&atoll);
    }
    command.args(["image", "make", variant, "--cache-dir"]).arg(cache_dir);
    // The image is uploaded from its layout, so Docker Engine needs no copy.
    command.env("ATOLL_BASE_DOCKER", "skip");
    let status = command.status().await.context("start the build of the image")?;
    ensure!(status.success(), "building the image failed; see the output above");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_or_unverified_image_causes_a_warning() {
        let warning =
            |recipe, days: u64| outdated_warning("e2b", recipe, Duration::from_secs(days * DAY_SECONDS));

        assert_eq!(warning(Recipe::Current, STALE_DAYS - 1), None);
        let old = warning(Recipe::Current, 30).unwrap();
        assert!(old.contains("30 days old") && old.contains("atoll image make --update e2b"), "{old}");
        assert!(warning(Recipe::Unknown, 0).unwrap().contains("this release's packages"));
    }
}
