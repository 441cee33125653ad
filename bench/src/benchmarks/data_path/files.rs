//! Compares file transfers through a non-owner node with `docker cp`, for one 200 MB file and for 2,000 small
//! files in a single request.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use reqwest::multipart::{Form, Part};
use reqwest::{Body, Method};
use serde_json::json;
use tokio_util::io::ReaderStream;

use crate::Effort;
use crate::baselines::docker::{self, ContainerSpec};
use crate::harness::cluster::{Cluster, Sandbox, remove, send_ok};
use crate::harness::measure::{Samples, timed};
use crate::harness::report::Report;

const ROUNDS: usize = 10;
const WARM_UPS: usize = 1;
const BIG_BYTES: usize = 200_000_000;
const READ_BYTES: usize = 256 * 1024;
const SMALL_FILES: usize = 2_000;
const SMALL_BYTES: usize = 4_096;

pub async fn measure(
    cluster: &Cluster,
    image: &str,
    work_dir: &Path,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let sandbox = cluster.create(0).await?;
    let container = docker::name("files");
    let dir = tempfile::Builder::new().prefix("files-").tempdir_in(work_dir)?;
    let result = async {
        docker::run_detached(&container, &ContainerSpec::from_sandbox(image, &sandbox)).await?;
        compare(cluster, &sandbox, &container, dir.path(), effort, report).await
    };
    let result = result.await;
    docker::remove(&container).await?;
    remove(cluster, &sandbox).await?;
    result
}

async fn compare(
    cluster: &Cluster,
    sandbox: &Sandbox,
    container: &str,
    dir: &Path,
    effort: Effort,
    report: &mut Report,
) -> Result<()> {
    let node = cluster.next_node(sandbox.owner);
    let big = dir.join("big");
    // Use incompressible data.
    std::fs::write(&big, noise(BIG_BYTES)).context("write a file of 200 MB")?;
    let small = dir.join("small");
    std::fs::create_dir(&small)?;
    for number in 0..SMALL_FILES {
        std::fs::write(small.join(number.to_string()), noise(SMALL_BYTES))?;
    }
    let (mut up, mut down, mut many_up, mut many_down) = (vec![], vec![], vec![], vec![]);
    let (mut cp_in, mut cp_out, mut cp_many_in, mut cp_many_out) = (vec![], vec![], vec![], vec![]);
    for round in 0..WARM_UPS + effort.samples(ROUNDS) {
        let is_measured = round >= WARM_UPS;
        let record = |samples: &mut Vec<_>, elapsed| {
            if is_measured {
                samples.push(elapsed);
            }
        };
        record(&mut up, timed(upload(cluster, node, sandbox, &big)).await?.0);
        record(&mut cp_in, timed(docker::copy_in(container, &big, "/tmp/big")).await?.0);
        record(&mut down, timed(download(cluster, node, sandbox)).await?.0);
        record(&mut cp_out, timed(docker::copy_out(container, "/tmp/big", &dir.join("out"))).await?.0);
        record(&mut many_up, timed(upload_many(cluster, node, sandbox, &small)).await?.0);
        record(&mut cp_many_in, timed(docker::copy_in(container, &small, "/tmp/")).await?.0);
        record(&mut many_down, timed(download_many(cluster, node, sandbox)).await?.0);
        let _ = std::fs::remove_dir_all(dir.join("many"));
        record(
            &mut cp_many_out,
            timed(docker::copy_out(container, "/tmp/small", &dir.join("many"))).await?.0,
        );
    }
    for (label, ours, reference, theirs) in [
        ("upload of 200 MB", up, "`docker cp` to the container", cp_in),
        ("download of 200 MB", down, "`docker cp` from the container", cp_out),
        ("upload of 2,000 files of 4 KiB, one request", many_up, "`docker cp` of the directory", cp_many_in),
        ("download of 2,000 files, one request", many_down, "`docker cp` of the directory", cp_many_out),
    ] {
        let (ours, theirs) = (Samples::from_latencies(ours)?, Samples::from_latencies(theirs)?);
        report.compare(&format!("{label}, through another node"), &ours, reference, &theirs);
    }
    report.note(
        "Files: the client streams the large file from the same disk as `docker cp`. It discards \
         downloads, whereas `docker cp` writes them to that disk. The content is random. The daemon writes \
         to a temporary file and renames it.",
    );
    Ok(())
}

async fn upload(cluster: &Cluster, node: usize, sandbox: &Sandbox, file: &Path) -> Result<()> {
    let content = ReaderStream::with_capacity(tokio::fs::File::open(file).await?, READ_BYTES);
    let request = cluster.toolbox(node, &sandbox.id, Method::POST, "/files/upload-v2?path=/tmp/big");
    let request =
        request.header("content-type", "application/octet-stream").header("content-length", BIG_BYTES);
    send_ok(request.body(Body::wrap_stream(content))).await.map(drop)
}

async fn download(cluster: &Cluster, node: usize, sandbox: &Sandbox) -> Result<()> {
    let request = cluster.toolbox(node, &sandbox.id, Method::GET, "/files/download?path=/tmp/big");
    let mut response = request.send().await?.error_for_status()?;
    let mut bytes = 0;
    while let Some(chunk) = response.chunk().await? {
        bytes += chunk.len();
    }
    ensure!(bytes == BIG_BYTES, "received {bytes} bytes");
    Ok(())
}

async fn upload_many(cluster: &Cluster, node: usize, sandbox: &Sandbox, dir: &Path) -> Result<()> {
    let mut form = Form::new();
    for number in 0..SMALL_FILES {
        let content = std::fs::read(dir.join(number.to_string()))?;
        form = form
            .text(format!("files[{number}].path"), format!("/tmp/small/{number}"))
            .part(format!("files[{number}].file"), Part::bytes(content).file_name(number.to_string()));
    }
    let request = cluster.toolbox(node, &sandbox.id, Method::POST, "/files/bulk-upload").multipart(form);
    send_ok(request).await.map(drop)
}

async fn download_many(cluster: &Cluster, node: usize, sandbox: &Sandbox) -> Result<()> {
    let paths: Vec<String> = (0..SMALL_FILES).map(|number| format!("/tmp/small/{number}")).collect();
    let request = cluster.toolbox(node, &sandbox.id, Method::POST, "/files/bulk-download");
    let response = request.json(&json!({ "paths": paths })).send().await?.error_for_status()?;
    let bytes = response.bytes().await?.len();
    ensure!(bytes > SMALL_FILES * SMALL_BYTES, "received {bytes} bytes");
    Ok(())
}

/// Returns deterministic, incompressible bytes.
fn noise(bytes: usize) -> Vec<u8> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut noise = Vec::with_capacity(bytes + 8);
    while noise.len() < bytes {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        noise.extend_from_slice(&state.to_le_bytes());
    }
    noise.truncate(bytes);
    noise
}
