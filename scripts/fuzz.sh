#!/usr/bin/env bash
# Builds the fuzz targets with stable Rust and runs each for ATOLL_FUZZ_SECONDS (default: 20).
#
#   scripts/fuzz.sh              all targets
#   scripts/fuzz.sh TARGET...    the named targets, from chaos-tests/fuzz/targets/
#
# Fails if a target finds a bug, cannot be built, or runs without coverage feedback. A failing input is saved in
# chaos-tests/fuzz/artifacts/. Needs cargo and a C++ compiler, which builds libFuzzer.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../chaos-tests/fuzz"
PATH="$HOME/.cargo/bin:$PATH"

fail() {
  printf 'fuzz: %s\n' "$1" >&2
  exit 1
}

seconds=${ATOLL_FUZZ_SECONDS:-20}
# libFuzzer takes 0 to mean no limit.
[[ $seconds =~ ^[1-9][0-9]*$ ]] || fail "ATOLL_FUZZ_SECONDS must be a positive integer, not '$seconds'"
command -v cargo >/dev/null || fail 'cargo is missing; install Rust from https://rustup.rs'
compiler=${CXX:-c++}
command -v "${compiler%% *}" >/dev/null || fail 'libFuzzer needs a C++ compiler; install one (Debian: apt-get install g++)'

targets=("$@")
if ((${#targets[@]} == 0)); then
  for file in targets/*.rs; do targets+=("$(basename "$file" .rs)"); done
fi
bins=()
for target in "${targets[@]}"; do
  [[ -f targets/$target.rs ]] || fail "there is no target '$target'; see chaos-tests/fuzz/targets/"
  bins+=(--bin "$target")
done

# SanitizerCoverage gives libFuzzer its feedback. The parsers are safe Rust, so no sanitizer runtime is needed: the
# possible bugs are panics, overflows, hangs and large allocations.
coverage=(
  -Cpasses=sancov-module
  -Cllvm-args=-sanitizer-coverage-level=4
  -Cllvm-args=-sanitizer-coverage-inline-8bit-counters
  -Cllvm-args=-sanitizer-coverage-pc-table
  -Cllvm-args=-sanitizer-coverage-trace-compares
)
# An explicit --target keeps these flags away from build scripts and proc macros, which do not link libFuzzer.
host=$(rustc --print host-tuple)
# Fuzz the dependency versions that ship. Cargo drops the unused entries and adds libFuzzer.
if [[ ../../Cargo.lock -nt Cargo.lock ]]; then cp ../../Cargo.lock Cargo.lock; fi
printf '\n== building the fuzz targets\n' >&2
env -u CARGO_ENCODED_RUSTFLAGS RUSTFLAGS="${coverage[*]}" \
  cargo build --target "$host" --target-dir target "${bins[@]}"

for target in "${targets[@]}"; do
  printf '\n== fuzzing %s for %s s\n' "$target" "$seconds" >&2
  binary=target/$host/debug/$target
  log=target/$target.log
  mkdir -p "corpus/$target" "artifacts/$target"
  # libFuzzer adds new inputs to the first directory and only reads the seeds.
  if ! "$binary" "corpus/$target" "seeds/$target" -artifact_prefix="$PWD/artifacts/$target/" \
    -max_total_time="$seconds" -timeout=5 -max_len=8192 -rss_limit_mb=1024 -malloc_limit_mb=64 >"$log" 2>&1; then
    tail -n 60 "$log" >&2
    fail "$target failed; to reproduce, run chaos-tests/fuzz/$binary with the input in chaos-tests/fuzz/artifacts/$target/"
  fi

  # The corpus is replayed up to INITED. Only the runs between that line and DONE are mutated inputs.
  replayed=$(sed -nE 's/^#([0-9]+)\s+INITED .*/\1/p' "$log")
  read -r runs edges < <(sed -nE 's/^#([0-9]+)\s+DONE +cov: ([0-9]+) .*/\1 \2/p' "$log") ||
    fail "$target reported no coverage; see chaos-tests/fuzz/$log"
  ((runs > ${replayed:-runs})) || fail "$target tried no new input; raise ATOLL_FUZZ_SECONDS or empty chaos-tests/fuzz/corpus/"
  printf '%s: %s runs, %s edges covered, no failure\n' "$target" "$runs" "$edges" >&2
done
