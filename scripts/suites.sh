# The test suites. Sourced by deploy/test.sh, after deploy/lib.sh and scripts/fixtures.sh.
# `prepare_SUITE` installs a suite's fixtures while Rust compiles, and `run_SUITE` runs its tests.
# CONTRIBUTING.md explains how a Rust test joins a suite. Shell scripts count their own tests with `count_passed`
# and `count_skipped`.
# shellcheck shell=bash

SUITES=(
  unprivileged "the tests of 'cargo test --workspace': unit tests, simulations and servers on loopback"
  default "those tests, real clusters on gVisor and the shared kernel, the pinned SDKs, and the data of every release"
  lint "formatters, linters, type checkers, and the unit tests of the dashboard and the test runner"
  slow "the slow tests that need only the default suite's fixtures (scripts/slow-tests.txt)"
  sdks "older and newest versions of the Daytona SDKs"
  e2b "the E2B SDKs, the code interpreter and a framework's E2B provider"
  docker "the Docker runtime, and the layer unpacker against Docker Engine"
  gvisor "the features and the isolation that are specific to gVisor"
  gvisor_parity "the shared kernel's end-to-end, toolbox, E2B and model-based tests, on gVisor"
  vm_isolation "the features that are specific to the isolation level vm, in emulation, and a guest on nested KVM"
  vm_parity "the shared kernel's toolbox and model-based tests, and its end-to-end tests that involve a guest, in emulated virtual machines"
  docker_inside "Docker Engine inside a sandbox"
  desktop "computer use, on the shared kernel and on gVisor"
  toolchains "Java, Go, Rust, C, Ruby, PHP and R from Debian in the default snapshot, on the shared kernel and on gVisor; the Debian 13 snapshot"
  acme "certificates from an ACME server"
  domain "failover behind the cluster's domain, with Unbound and an ACME server, and behind HAProxy"
  providers "mocks of Amazon S3 and Google Cloud Storage, and a host behind an HTTP proxy"
  clients "the dashboard, VS Code, JetBrains Gateway, Java, the MCP Inspector, Vite, Django, h2spec and ssh-audit"
  integrations "Harbor, Inspect, LangChain, the OpenAI Agents SDK, Codex and Claude Code"
  faults "long fault scenarios"
  jobs "node loss during a job, memory pressure, the autoscaler, and overcommit with swap in QEMU"
  scale "200 simulated nodes; 50 real nodes and a large job on a release build (ATOLL_SCALE_OPTIONS overrides options of bench/scale.py)"
  stopped "the mounts, loop devices and create latency of an installed node with ATOLL_STOPPED_COUNT (2000) stopped sandboxes"
  benchmarks "the main rows of bench/RESULTS.md beside the previous release (ATOLL_BENCHMARKS_OPTIONS has options of bench/compare.py)"
  soak "random faults on a release build: SDK work on three nodes (ATOLL_SOAK_OPTIONS), then mixed work on three machines, and two regions (ATOLL_SOAK_MINUTES each)"
  join "joining, replacing and resetting nodes, cluster checks, support bundles and clients on another machine, in network namespaces"
  regions "three regions of installed machines on slow links: partitions, a lost region, and ATOLL_REGIONS_MINUTES of random faults"
  fuzz "parser fuzzing, and more generated API requests"
  upgrade "upgrades of installed machines: node by node from the previous release, and all at once from older ones (ATOLL_RELEASES=DIR has prebuilt atoll-COMMIT[.xz])"
  packages "Debian packages, tarballs, the container image, the Helm chart and the Terraform module"
  install "install.sh on clean Debian 12 and 13 machines with systemd, in namespaces: init, join, reboots and damaged files"
  cli "the client-only CLI: its static binary and wheel, used without root"
  vm "installation and sandboxes on Debian 12 and 13 with systemd, in QEMU"
  kubernetes "the Helm chart on three kubelets in namespaces: installation, machine replacement and an upgrade; its pod on cgroup v2 in QEMU"
  arm64 "a cross build, and a sandbox on arm64 in QEMU"
  sources "cargo install without a checkout"
)
SUITE_NAMES=()
for ((index = 0; index < ${#SUITES[@]}; index += 2)); do SUITE_NAMES+=("${SUITES[index]}"); done

# The commits of the releases. The last one is the previous release.
RELEASES=(8a9a4c5 72d8b7a b3e536b fabb6f8 3e21b71)

# The tests of the suites `default` and `slow` that mount a FUSE file system.
NEEDS_FUSE='^atoll-(faulty-disk/|consensus/durability )|_share_a_bucket|shared_bucket_maps|bucket_mount_failure|killed_bucket_client'
NEEDS_FUSE+='|acknowledged_writes_survive_power_loss'

# Prints the suites that call rust_tests. A Rust test in any other suite would never run.
rust_suites() {
  local name
  for name in "${SUITE_NAMES[@]}"; do
    if [[ $(declare -f "run_$name") = *"rust_tests $name"* ]]; then echo "$name"; fi
  done
}

# rust_tests SUITE [OPTION…]
rust_tests() {
  python3 scripts/run_tests.py --suite "$@" --known-suites "$(rust_suites)" --filter "${ATOLL_TEST_FILTER:-}" \
    --logs "$CARGO_TARGET_DIR/test-logs" -- "${TEST_BUILD[@]}"
}

# parity_tests LEVEL: runs the tests that scripts/parity.py selects from other suites, at an isolation level.
parity_tests() {
  local options=()
  [ -c /dev/fuse ] || options+=(--unavailable "$NEEDS_FUSE" "/dev/fuse is missing")
  rust_tests "$1_parity" --isolation "$1" "${options[@]}"
}

# Sets $ATOLL_BINARY to the binary of the release in $ATOLL_ARTIFACTS.
use_artifacts() {
  ATOLL_ARTIFACTS=$(realpath -e "$ATOLL_ARTIFACTS")
  export ATOLL_ARTIFACTS ATOLL_PACKAGES=$ATOLL_ARTIFACTS ATOLL_BINARY=$CARGO_TARGET_DIR/under-test/atoll
  mkdir -p "$CARGO_TARGET_DIR/under-test"
  tar -C "$CARGO_TARGET_DIR/under-test" --strip-components 2 \
    -xzf "$ATOLL_ARTIFACTS"/atoll-[0-9]*-linux-"$(dpkg --print-architecture)".tar.gz usr/bin/atoll
}

# Sets $ATOLL_BINARY to the fast build, unless a release is under test.
use_fast_build() { [ -n "${ATOLL_ARTIFACTS:-}" ] || export ATOLL_BINARY=$CARGO_TARGET_DIR/debug/atoll; }

# Sets $ATOLL_BINARY to a fast build that embeds the daemon as it ships, and so runs on other machines. A release's
# binary already does.
build_portable() {
  [ -z "${ATOLL_ARTIFACTS:-}" ] || return 0
  export ATOLL_BINARY=$CARGO_TARGET_DIR/portable/atoll
  ATOLL_DAEMON_PROFILE=daemon cargo fast --locked
  install -D "$CARGO_TARGET_DIR/debug/atoll" "$ATOLL_BINARY"
}

# is_selected PART: succeeds unless ATOLL_TEST_FILTER excludes that part of a suite.
is_selected() { [[ $1 =~ ${ATOLL_TEST_FILTER:-.} ]]; }

# The quick tests of the release scripts, which install nothing.
release_script_tests() (
  cd scripts/tests || exit
  unshare --net sh -c 'ip link set lo up && exec "$@"' sh python3 -B ../run_python_tests.py discover -p 'test_release_*.py'
)

prepare_unprivileged() { :; }
run_unprivileged() { rust_tests unprivileged; }

prepare_default() {
  install_packages openssl
  with_snapshot
  with_gvisor
  with_registry_tools
  with_browser
  with_toolbox_programs
  with_pinned_sdks
  with_schemathesis
  with_grpc
  with_prometheus
}
run_default() {
  local options=()
  [ -c /dev/fuse ] || options+=(--unavailable "$NEEDS_FUSE" "/dev/fuse is missing")
  rust_tests default "${options[@]}"
  [ -z "${ATOLL_TEST_FILTER:-}" ] || return 0
  release_script_tests
  use_fast_build
  node/tests/formats/run.sh
}

prepare_lint() { with_linters; }
run_lint() { scripts/lint.sh; count_passed; }

prepare_slow() { prepare_default; }
run_slow() {
  local options=()
  [ -c /dev/fuse ] || options+=(--unavailable "$NEEDS_FUSE" "/dev/fuse is missing")
  rust_tests slow "${options[@]}"
}

prepare_sdks() { with_snapshot desktop; with_registry_tools; with_all_sdks; with_node_sdk_2; }
run_sdks() { rust_tests sdks; }

prepare_e2b() {
  with_snapshot
  with_snapshot e2b
  with_snapshot e2b-interpreter
  with_gvisor
  with_e2b_sdks
  install_packages r-base-core default-jdk-headless
}
run_e2b() { rust_tests e2b; }

prepare_docker() { with_docker; prepare_sdks; }
# Docker Engine is in the host's network namespace.
run_docker() { rust_tests docker --host-network; }

prepare_gvisor() { with_gvisor; with_snapshot; with_registry_tools; with_pinned_sdks; }
run_gvisor() { rust_tests gvisor; }

prepare_gvisor_parity() { prepare_default; prepare_e2b; }
run_gvisor_parity() { parity_tests gvisor; }

# Sets $components to the directory with QEMU and the guest's kernel: the release's atoll-vm, if one is under test.
find_vm_components() {
  if [ -z "${ATOLL_ARTIFACTS:-}" ]; then
    components=$(deploy/vm.sh --cached)
    return
  fi
  components=$(cache_dir)/vm-components/under-test
  rm -rf "$components"
  (umask 022 && mkdir -p "$components" &&
    tar -C "$components" --strip-components 4 -xzf "$ATOLL_ARTIFACTS"/atoll-vm-*-linux-amd64.tar.gz usr/lib/atoll/vm)
}

# The settings must not outlast these suites, because every node that finds the components boots a test guest.
prepare_vm_isolation() { with_snapshot; with_snapshot docker; find_vm_components; }
run_vm_isolation() {
  ATOLL_RUNTIME_VM_COMPONENTS=$components rust_tests vm_isolation
  [ -n "${ATOLL_TEST_FILTER:-}" ] || { build_portable; ATOLL_RUNTIME_VM_COMPONENTS=$components scripts/vm/test.sh kvm; }
}

prepare_vm_parity() { prepare_default; prepare_e2b; find_vm_components; }
run_vm_parity() {
  # Each job already runs two guests, and some deadlines are the product's own.
  export ATOLL_TEST_JOBS=${ATOLL_TEST_JOBS:-1}
  ATOLL_RUNTIME_VM_COMPONENTS=$components ATOLL_RUNTIME_VM_INSECURE_EMULATION_FOR_TESTS=true parity_tests vm
}

prepare_docker_inside() { with_gvisor; with_snapshot docker; }
run_docker_inside() { rust_tests docker_inside; }

prepare_desktop() {
  with_snapshot desktop
  with_snapshot e2b-desktop
  with_e2b_desktop_sdk
  with_gvisor
  with_desktop_programs
  with_registry_tools
  with_browser
  with_pinned_sdks
}
run_desktop() { rust_tests desktop; }

prepare_toolchains() { with_snapshot; with_snapshot base-debian13; with_gvisor; with_toolchain_packages; }
run_toolchains() { rust_tests toolchains; }

prepare_acme() { with_snapshot; with_pebble; }
run_acme() { rust_tests acme; }

prepare_domain() { with_snapshot; with_gvisor; with_pebble; with_browser; with_pinned_sdks; with_unbound_and_haproxy; with_debian_machines; }
run_domain() { build_portable; node/tests/machines/run.sh domain -k "${ATOLL_TEST_FILTER:-test}"; }

prepare_providers() { with_snapshot; with_new_rclone; with_registry_tools; install_packages tinyproxy-bin; }
run_providers() {
  local options=()
  [ -n "${ATOLL_NEW_RCLONE:-}" ] || options+=(--unavailable new_rclone "a recent rclone needs micromamba")
  rust_tests providers "${options[@]}"
}

prepare_clients() {
  with_snapshot
  with_browser
  with_pinned_sdks
  with_e2b_python_sdk
  with_editors
  with_inspector
  with_dashboard_tools
  with_frameworks
  with_protocol_checkers
}
run_clients() {
  local options=()
  [ -n "${ATOLL_INSPECTOR:-}" ] || options+=(--unavailable mcp_inspector "the MCP Inspector needs Node.js 20")
  # No package registry has Daytona's CLI.
  [ -n "${ATOLL_PUBLIC_CLI:-}" ] || options+=(--unavailable public_cli "ATOLL_PUBLIC_CLI does not name Daytona's CLI")
  rust_tests clients "${options[@]}"
}

prepare_integrations() { with_snapshot; with_gvisor; with_pinned_sdks; with_older_node_sdks; with_integrations; }
run_integrations() { rust_tests integrations; }

prepare_faults() { with_snapshot; with_gvisor; with_registry_tools; with_postgresql; install_packages btrfs-progs; }
run_faults() { rust_tests faults; }

prepare_jobs() { with_snapshot; with_pinned_sdks; }
run_jobs() {
  use_fast_build
  node/tests/jobs/run.sh -k "${ATOLL_TEST_FILTER:-test}"
  [ -n "${ATOLL_TEST_FILTER:-}" ] || { build_portable; scripts/vm/test.sh overcommit; }
}

prepare_scale() { with_snapshot; install_packages procps; }
run_scale() {
  local options
  read -ra options <<<"${ATOLL_SCALE_OPTIONS:-}"
  rust_tests scale
  # Fifty unoptimized nodes saturate two cores, and the cluster loses its leader.
  [ -n "${ATOLL_BINARY:-}" ] || cargo build --release --locked -p atoll-node
  # Their runners share one nftables ruleset, so their `nft` calls time out unless the machine is otherwise idle.
  unshare --net sh -c 'ip link set lo up && exec "$@"' sh bench/scale.py nodes job \
    --atoll "${ATOLL_BINARY:-$CARGO_TARGET_DIR/release/atoll}" --rounds 1 --seconds 5 --tasks 2000 --capacity 150 "${options[@]}"
  count_passed 2
}

prepare_stopped() { with_snapshot; with_gvisor; with_debian_machines; }
run_stopped() {
  # The test compares latencies, which an unoptimized build distorts.
  [ -n "${ATOLL_BINARY:-}" ] || cargo build --release --locked -p atoll-node
  ATOLL_BINARY=${ATOLL_BINARY:-$CARGO_TARGET_DIR/release/atoll} ATOLL_TEST_TIMEOUT_S=${ATOLL_TEST_TIMEOUT_S:-3600} \
    node/tests/machines/run.sh stopped
}

prepare_benchmarks() { with_docker; with_gvisor; with_released_packages "${RELEASES[-1]}"; install_packages procps; }
run_benchmarks() {
  local options previous
  read -ra options <<<"${ATOLL_BENCHMARKS_OPTIONS:-}"
  previous=$(cache_dir)/released/unpacked
  rm -rf "$previous"
  (umask 022 && mkdir -p "$previous" && tar -C "$previous" -xzf "$ATOLL_RELEASED_PACKAGES"/*.tar.gz)
  # scripts/released.sh builds with the same profile.
  [ -n "${ATOLL_BINARY:-}" ] || cargo build --release --locked -p atoll-node
  [ -n "${ATOLL_BENCH:-}" ] || cargo build --release --locked -p atoll-bench
  python3 -B bench/compare.py --atoll "${ATOLL_BINARY:-$CARGO_TARGET_DIR/release/atoll}" \
    --atoll-bench "${ATOLL_BENCH:-$CARGO_TARGET_DIR/release/atoll-bench}" \
    --previous "$previous/usr/bin/atoll" --previous-gvisor "$previous/usr/lib/atoll/gvisor" "${options[@]}"
  count_passed
}

prepare_soak() {
  with_snapshot
  with_gvisor
  with_soak_sdks
  with_debian_machines
  install_packages busybox-static
  if is_selected regions; then with_released_packages "${RELEASES[-1]}"; fi
}
run_soak() {
  local options
  read -ra options <<<"${ATOLL_SOAK_OPTIONS:-}"
  [ -n "${ATOLL_BINARY:-}" ] || cargo build --release --locked -p atoll-node
  export ATOLL_BINARY=${ATOLL_BINARY:-$CARGO_TARGET_DIR/release/atoll} ATOLL_SOAK_MINUTES=${ATOLL_SOAK_MINUTES:-120}
  if is_selected sdk_work; then
    node/tests/soak/run.sh --logs "$CARGO_TARGET_DIR/test-logs/soak" "${options[@]}"
    count_passed
  fi
  export ATOLL_TEST_TIMEOUT_S=${ATOLL_TEST_TIMEOUT_S:-$((60 * (ATOLL_SOAK_MINUTES + 90)))}
  if is_selected mixed_work; then node/tests/machines/run.sh mixed_soak; fi
  if is_selected regions; then node/tests/machines/run.sh upgrade region_soak; fi
}

prepare_join() { with_snapshot; with_gvisor; with_pinned_sdks; with_e2b_sdks; with_debian_machines; install_packages openssh-client; }
run_join() { build_portable; node/tests/machines/run.sh join -k "${ATOLL_TEST_FILTER:-test}"; }

prepare_regions() { with_snapshot; with_gvisor; with_debian_machines; install_packages bind9-dnsutils; }
run_regions() {
  build_portable
  ATOLL_TEST_TIMEOUT_S=${ATOLL_TEST_TIMEOUT_S:-$((60 * (${ATOLL_REGIONS_MINUTES:-2} + 10)))} \
    node/tests/machines/run.sh regions -k "${ATOLL_TEST_FILTER:-test}"
}

prepare_fuzz() { with_snapshot; with_schemathesis; }
run_fuzz() { rust_tests fuzz; scripts/fuzz.sh; count_passed "$(find chaos-tests/fuzz/targets -maxdepth 1 -name '*.rs' | wc -l)"; }

# The first two releases cannot save memory, and node/tests/formats covers the rest of their data.
prepare_upgrade() { prepare_install; with_released_packages "${RELEASES[@]:2}"; }
run_upgrade() {
  build_portable
  ATOLL_TEST_TIMEOUT_S=${ATOLL_TEST_TIMEOUT_S:-3600} node/tests/machines/run.sh upgrade -k "${ATOLL_TEST_FILTER:-test}"
}

prepare_packages() { with_snapshot; with_pinned_sdks; }
run_packages() {
  scripts/templates.sh
  build_portable
  scripts/packages.sh ${ATOLL_ARTIFACTS:+"$ATOLL_ARTIFACTS"}
  # The next tests need the daemon as a separate file, which this build writes.
  [ -z "${ATOLL_ARTIFACTS:-}" ] || ATOLL_DAEMON_PROFILE=daemon cargo fast --locked
  ATOLL_SHIPPED_DAEMON=$CARGO_TARGET_DIR/daemon-static/$(uname -m)-unknown-linux-gnu/daemon/atoll-daemon rust_tests packages
}

prepare_install() { with_snapshot; with_gvisor; with_debian_machines; with_postgresql; }
# Ten rolling reboots of an unoptimized build take longer than the default limit.
run_install() { build_portable; ATOLL_TEST_TIMEOUT_S=${ATOLL_TEST_TIMEOUT_S:-1800} node/tests/machines/run.sh install -k "${ATOLL_TEST_FILTER:-test}"; }

prepare_cli() { with_snapshot; install_packages binutils jq; }
run_cli() { use_fast_build; scripts/client.sh; }

prepare_vm() { with_snapshot; with_gvisor; install_packages jq; }
run_vm() {
  local tests
  tests=$(cargo build "${TEST_BUILD[@]}" --quiet --message-format=json |
    jq -r 'select(.target.name == "atoll_runtime" and .profile.test) | .executable')
  build_portable
  ATOLL_RUNTIME_TESTS=$tests scripts/vm/test.sh
}

prepare_kubernetes() { with_snapshot; }
run_kubernetes() {
  [ -n "${ATOLL_BINARY:-}" ] || cargo build --release --locked -p atoll-node
  export ATOLL_BINARY=${ATOLL_BINARY:-$CARGO_TARGET_DIR/release/atoll}
  node/tests/kubernetes/run.sh -k "${ATOLL_TEST_FILTER:-test}"
  [ -n "${ATOLL_TEST_FILTER:-}" ] || scripts/vm/test.sh pod
}

prepare_arm64() { with_snapshot; }
run_arm64() {
  local package=''
  if [ -n "${ATOLL_ARTIFACTS:-}" ] && ! package=$(compgen -G "$ATOLL_ARTIFACTS/atoll_*_arm64.deb"); then
    count_skipped "the arm64 package" "the release has none"
    return
  fi
  scripts/vm/arm64.sh ${package:+"$package"}
  count_passed
}

prepare_sources() { :; }
run_sources() { scripts/sources.sh; count_passed 2; }
