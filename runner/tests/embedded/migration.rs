//! Tests that the runtime migrates the files of earlier releases when it opens.

use std::fs;
use std::process::Command;

use atoll_images::ImageSource;
use atoll_runtime::{Compression, Digest, Layer, Runtime};

use crate::TestCase;
use crate::host::{Host, IMAGE, run};
use crate::suspending::on_gvisor;
use crate::world::spec;

pub const TESTS: &[TestCase] = &[("layers_without_lists_of_directories_and_blobs_are_migrated", layers)];
pub const ON_GVISOR: &[TestCase] = &[("gvisor_build_without_a_copy_is_copied_at_startup", gvisor_build)];

fn layers(host: &Host) {
    // This layer has no entries for the parents of its file.
    let mut tar = Command::new("tar");
    fs::write(host.dir.path().join("root/home/user/added"), "").unwrap();
    let tar = tar.arg("-cC").arg(host.dir.path().join("root")).arg("home/user/added").output().unwrap();
    host.images.stack(IMAGE, "stacked", &[tar.stdout]);
    host.tokio.block_on(async {
        let mut image = host.images.resolve("stacked").await.unwrap();
        let mut blobs = Vec::new();
        for layer in &image.layers {
            blobs.push((layer.blob, host.images.open(&layer.blob).await.unwrap()));
        }
        host.runtime().import(&image, blobs).await.unwrap();
        for layer in &image.layers {
            let dir = host.config.layers_dir.join(layer.diff_id.hex());
            fs::remove_file(dir.join("unlisted")).unwrap();
            fs::remove_dir(dir.join("blobs")).unwrap();
        }

        let runtime = host.runtime();

        let mut harness = host.harness(runtime.clone()).await;
        harness.place(1, spec("stacked"));
        harness.until_running(1).await;
        let output = run(&harness.runner, 1, "stat -c %u /home/user; ls /home/user").await.output;
        assert_eq!(output, "1000\nadded\n");

        // A compressed blob is verified against the layer, and recorded.
        let compressed = host.dir.path().join("compressed");
        let gzip = Command::new("gzip")
            .arg("-c")
            .stdin(host.images.open(&image.layers[1].blob).await.unwrap())
            .output();
        fs::write(&compressed, gzip.unwrap().stdout).unwrap();
        let blob = Digest::of(&fs::read(&compressed).unwrap());
        image.layers[1] = Layer { blob, compression: Compression::Gzip, ..image.layers[1] };
        assert_eq!(runtime.missing_blobs(&image).await.unwrap(), [blob]);
        runtime.import(&image, vec![(blob, fs::File::open(compressed).unwrap())]).await.unwrap();
        assert_eq!(runtime.missing_blobs(&image).await.unwrap(), []);
    });
}

fn gvisor_build(host: &Host) {
    let first = tokio::runtime::Runtime::new().unwrap();
    first.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        harness.place(1, on_gvisor());
        harness.until_running(1).await;
        harness.runner.shutdown().await;
    });
    drop(first);
    let builds = host.config.state_dir.join("gvisor");
    let copy = fs::read_dir(&builds).unwrap().next().unwrap().unwrap().path();
    fs::remove_dir_all(builds).unwrap();

    host.tokio.block_on(async { drop(host.runtime()) });

    assert!(copy.join("runsc").is_file());
}
