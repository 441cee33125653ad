//! Tests both ways of mounting indexed layers, and that a host which has neither says so and unpacks its images.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::sandbox::{Desired, Phase};
use atoll_images::ImageSource;
use atoll_runtime::embedded::gate::GateConfig;
use atoll_runtime::embedded::{EmbeddedConfig, EmbeddedRuntime};
use atoll_runtime::{Finding, LayerPart, Runtime};

use crate::TestCase;
use crate::host::{Host, IMAGE, run};
use crate::world::spec;

pub const GATE_MODE: &str = "embedded-runtime-gate";

pub const TESTS: &[TestCase] = &[("sandbox_restarts_from_unpacked_layers_when_the_probe_fails", falls_back)];

fn falls_back(host: &Host) {
    let with_gate = |command| EmbeddedConfig {
        gate: Some(GateConfig { command, timeout: Duration::from_secs(30) }),
        ..host.config.clone()
    };
    let working = with_gate(vec![std::env::current_exe().unwrap().into(), GATE_MODE.into()]);
    let broken_fuse = with_gate(vec!["/bin/false".into()]);
    let old_kernel = EmbeddedConfig { attach_layers: true, ..working.clone() };
    let can_index = host_supports_indexing();
    let boots = [(old_kernel, can_index), (working, can_index), (broken_fuse, false)];

    for (boot, (config, is_indexed)) in boots.into_iter().enumerate() {
        // Dropping the Tokio runtime stops all tasks, as a process exit would.
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let runtime = Arc::new(EmbeddedRuntime::open(config).unwrap());
            let mut harness = host.harness(runtime.clone()).await;
            let findings = runtime.check().await.unwrap();
            assert_eq!(findings.iter().any(is_fallback), !is_indexed, "boot {boot}: {findings:?}");
            // The second boot finds the layers indexed already.
            assert_eq!(index_image(host, &runtime).await, is_indexed && boot == 0, "boot {boot}");
            if boot == 0 {
                harness.place(1, spec(IMAGE));
            } else {
                harness.place_as(1, 1, spec(IMAGE), Desired::Stopped, Phase::Stopped);
                harness.set_desired(1, Desired::Running);
            }
            assert_eq!(harness.until_running_or_failed(1).await, Ok(()), "boot {boot}");

            let script = "echo >> /root/boots; wc -l < /root/boots; head -n 1 /etc/group";
            assert_eq!(run(&harness.runner, 1, script).await.output, format!("{}\nroot:x:0:\n", boot + 1));
            harness.set_desired(1, Desired::Stopped);
            harness.until_stopped(1).await;
            harness.runner.shutdown().await;
        });
    }
}

/// Indexes the layers that the runtime accepts, as a node would. Returns whether there were any.
async fn index_image(host: &Host, runtime: &EmbeddedRuntime) -> bool {
    let image = host.images.resolve(IMAGE).await.unwrap();
    let layers = runtime.indexed_layers().unwrap().importable_layers(&image).await.unwrap();
    for layer in &layers {
        let blob = host.images.open(&layer.blob).await.unwrap();
        runtime.indexed_layers().unwrap().import_part(*layer, LayerPart::Blob, blob).await.unwrap();
    }
    !layers.is_empty()
}

fn is_fallback(finding: &Finding) -> bool {
    matches!(finding, Finding::NoLazyImages(_))
}

fn host_supports_indexing() -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let numbers = release.split(|c: char| !c.is_ascii_digit()).take(2);
    let version: Vec<u32> = numbers.map(|number| number.parse().unwrap()).collect();
    (version[0], version[1]) >= (6, 8) && std::fs::File::open("/dev/fuse").is_ok()
}
