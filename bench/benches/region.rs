//! Benchmarks applying a command to a small and a large region. The cost should not depend on the size.

mod world;

use std::hint::black_box;
use std::time::{Duration, Instant};

use atoll_api::sandbox::{Desired, Phase};
use atoll_consensus::state::region::{RETRY_WINDOW_MS, RegionCommand, RegionState};
use criterion::{BenchmarkId, Criterion, criterion_group, criterion_main};

use world::{NOW_MS, SIZES, apply_ok, create, placement, populated_region, report, sandbox_id};

/// Creates per timed batch. Each batch is undone outside the timing to keep the region's size constant.
const BATCH_SIZE: u64 = 256;

fn apply(c: &mut Criterion) {
    let mut group = c.benchmark_group("apply");
    for size in SIZES {
        let mut state = populated_region(size);
        group.bench_function(BenchmarkId::new("CreateSandbox", size), |bencher| {
            bencher.iter_custom(|iterations| {
                let (mut remaining, mut elapsed) = (iterations, Duration::ZERO);
                while remaining > 0 {
                    let numbers = size..size + remaining.min(BATCH_SIZE);
                    let commands: Vec<RegionCommand> = numbers.clone().map(create).collect();
                    let start = Instant::now();
                    for command in commands {
                        black_box(state.apply(command));
                    }
                    elapsed += start.elapsed();
                    remaining -= numbers.end - numbers.start;
                    for number in numbers {
                        remove(&mut state, number);
                    }
                    apply_ok(
                        &mut state,
                        RegionCommand::ExpireTokens { now_ms: NOW_MS + size + BATCH_SIZE + RETRY_WINDOW_MS },
                    );
                }
                elapsed
            });
        });
        group.bench_function(BenchmarkId::new("ReportPhase", size), |bencher| {
            let mut number = 0;
            bencher.iter(|| {
                number = (number + 1) % size;
                let phase = if number % 2 == 0 { Phase::Running } else { Phase::Starting };
                state.apply(black_box(report(number, phase)))
            });
        });
        group.bench_function(BenchmarkId::new("SetLabels", size), |bencher| {
            let mut number = 0;
            bencher.iter(|| {
                number = (number + 1) % size;
                state.apply(black_box(RegionCommand::SetLabels {
                    sandbox_id: sandbox_id(number),
                    labels: [("team".to_owned(), "research".to_owned())].into(),
                    now_ms: NOW_MS + number,
                }))
            });
        });
    }
    group.finish();
}

fn remove(state: &mut RegionState, number: u64) {
    let (sandbox_id, now_ms) = (sandbox_id(number), NOW_MS + number);
    apply_ok(
        state,
        RegionCommand::SetDesired { sandbox_id, desired: Desired::Deleted, now_ms, reason: None },
    );
    apply_ok(state, RegionCommand::ReportDeleted { sandbox_id, placement: placement(number), now_ms: None });
}

criterion_group!(benches, apply);
criterion_main!(benches);
