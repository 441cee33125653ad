#!/usr/bin/env bash
# Installs what the tests need and runs the checks and the tests. Fails when one fails, and when none ran.
#
#   deploy/test.sh          what must pass before a change lands
#   deploy/test.sh --all    also the tests that take long, an ordinary machine, every way to install, and the sandboxes' daemon as it ships
#
# With ATOLL_TESTS_REQUIRE_ALL=1 (set here) a test that would be skipped for want of something fails instead.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
cd "$root"
case ${1:-} in
  "") minutes=60 ;;
  --all) export ATOLL_TESTS_ALL=1 ATOLL_DAEMON_PROFILE=daemon minutes=120 ;;
  *) die "usage: $0 [--all]" ;;
esac

# What the unmodified clients are. Change one here and in docs/COMPATIBILITY.md.
PYTHON_SDK=daytona==0.226.1
# Those that speak the second interface, with the client of 0.x that they bring along.
SECOND_PYTHON_SDKS=('daytona[v0-sdk]==2.13.0')
# One from the middle, the first years' last, and the last that uses the API's own toolbox routes.
OLDER_PYTHON_SDKS=(daytona==0.150.0 daytona==0.115.2 daytona==0.110.2)
NODE_SDK=@daytonaio/sdk@0.218.0
# With --all, what `pip install` and `npm install` give today.
if [ -n "${ATOLL_TESTS_ALL:-}" ]; then
  NEWEST_PYTHON_SDK=daytona==0.242.0 SECOND_PYTHON_SDKS+=('daytona[v0-sdk]==2.17.0') NODE_SDK=@daytonaio/sdk@0.230.0
fi
# What runs TypeScript in the daemon's tests, what leads a browser in the nodes', an agent's side of MCP, and whom people log in by and get mail from.
NODE_TOOLS=(ts-node@10.9.2 typescript@5.9.3 puppeteer-core@24.10.0 @modelcontextprotocol/sdk@1.29.0 oidc-provider@8.8.1 smtp-server@3.21.7)
INSPECTOR=@modelcontextprotocol/inspector@2.12.0
SCHEMATHESIS=schemathesis==4.32.5
# The ACME authority of the tests, and a DNS server for it.
PEBBLE=(github.com/letsencrypt/pebble/v2/cmd/pebble{,-challtestsrv}@v2.10.3)
# With --all: the server of VS Code, from conda-forge, the SSH library of JetBrains Gateway, and two checkers of protocols.
VS_CODE_SERVER=openvscode-server=1.96.0
SSHJ=com.hierynomus:sshj:0.41.2
H2SPEC=github.com/summerwind/h2spec/cmd/h2spec@v2.2.1+incompatible
SSH_AUDIT=ssh-audit==3.9.0
# And two development servers, for previews.
VITE=vite@6.3.5
DJANGO=django==4.2.23
CARGO_DENY=0.19.0
cache=$(cache_dir)
# A first build gains nothing by it, and what an earlier commit has left makes rustc 1.95 fail now and then.
export CARGO_INCREMENTAL=0
# Property tests try the same cases each time. Without it, they try new ones.
export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}

check_format() { say "cargo fmt --check" && cargo fmt --all --check; }
# With the processor time that the tests leave: many of them wait. Not before they run, as cargo would wait for its lock.
check_lints() {
  until grep -q '^running ' "$log"; do sleep 1; done
  say "cargo clippy" && chrt --idle 0 cargo clippy --workspace --all-targets --locked -- -D warnings
}
check_tree() {
  say "cargo deny"
  if command -v micromamba >/dev/null; then provide cargo-deny "cargo-deny=$CARGO_DENY"; fi
  # It runs once, which is not worth the time to optimize it.
  command -v cargo-deny >/dev/null || cargo install --locked --debug "cargo-deny@$CARGO_DENY"
  # Advisories need their database from outside: run `cargo deny check advisories` where it can be had.
  cargo deny --locked check bans licenses sources
}

# kept NAME WHAT…: a folder below the cache, keyed by what is in it.
kept() { echo "$cache/$1-$(printf '%s' "${*:2} $(python3 --version) $(node --version)" | sha256sum | cut -c1-12)"; }
# install_once FOLDER COMMAND WHAT…
install_once() {
  [ -e "$1/complete" ] && return
  say "installing ${*:3}"
  rm -rf "$1" && mkdir -p "$1"
  "$2" "$1" "${@:3}" && touch "$1/complete"
}
install_python() {
  python3 -m venv "$1/python"
  "$1/python/bin/pip" install --quiet --disable-pip-version-check "${@:2}"
}
install_node() { mkdir "$1/node" && (cd "$1/node" && npm init --yes >/dev/null && npm install --silent --no-audit --no-fund "${@:2}"); }
install_both_sdks() {
  install_python "$1" "$2"
  install_node "$1" "${@:3}"
}

# A package's programs without its service, which would begin to run, and outside of the search path.
unpack_package() (
  cd "$1"
  apt-get -qq download "$2" 2>/dev/null || { apt-get -qq update && apt-get -qq download "$2"; }
  dpkg-deb -x "$2"_*.deb .
  rm "$2"_*.deb
)

# install_jars FOLDER ARTIFACT: it, and what it needs.
install_jars() (
  cd "$1" &&
    mvn --quiet --batch-mode dependency:copy -Dartifact="$2" -DoutputDirectory=. &&
    mvn --quiet --batch-mode dependency:copy -Dartifact="$2:pom" -DoutputDirectory=. &&
    mvn --quiet --batch-mode --file ./*.pom dependency:copy-dependencies -DincludeScope=runtime -DoutputDirectory=.
)

install_editors() {
  local server
  command -v mvn >/dev/null || install_packages maven
  command -v javac >/dev/null || install_packages default-jdk-headless
  ATOLL_SSHJ=$(kept sshj "$SSHJ")
  install_once "$ATOLL_SSHJ" install_jars "$SSHJ"
  # In a subshell: it brings a Node.js of its own.
  server=$(provide openvscode-server "$VS_CODE_SERVER" && command -v openvscode-server) || die "--all needs micromamba"
  export ATOLL_SSHJ ATOLL_VS_CODE_SERVER=${server%/bin/*}
}

install_checkers() {
  local h2spec ssh_audit
  h2spec=$(kept h2spec "$H2SPEC") ssh_audit=$(kept ssh-audit "$SSH_AUDIT")
  install_once "$h2spec" build_with_go "$H2SPEC"
  install_once "$ssh_audit" install_python "$SSH_AUDIT"
  export ATOLL_H2SPEC=$h2spec/h2spec ATOLL_SSH_AUDIT=$ssh_audit/python/bin/ssh-audit
}

# As files that a sandbox can run.
install_frameworks() {
  install_node "$1" "$2"
  install_python "$1/pip" --target "$1/python" "$3"
  rm -r "$1/pip"
}

install_sdks() {
  local sdk folder pid pids=()
  sdks=$(kept sdks "$PYTHON_SDK" "$NODE_SDK" "${NODE_TOOLS[@]}")
  install_once "$sdks" install_both_sdks "$PYTHON_SDK" "$NODE_SDK" "${NODE_TOOLS[@]}" & pids+=($!)
  # Each has an environment of its own: they don't agree on what else they need.
  older_pythons=()
  for sdk in "${OLDER_PYTHON_SDKS[@]}"; do
    folder=$(kept sdk "$sdk")
    install_once "$folder" install_python "$sdk" & pids+=($!)
    older_pythons+=("$folder/python/bin/python")
  done
  if [ -n "${ATOLL_TESTS_ALL:-}" ]; then
    folder=$(kept sdk "$NEWEST_PYTHON_SDK")
    install_once "$folder" install_python "$NEWEST_PYTHON_SDK" & pids+=($!)
    export ATOLL_NEWEST_PYTHON=$folder/python/bin/python
    folder=$(kept frameworks "$VITE" "$DJANGO")
    install_once "$folder" install_frameworks "$VITE" "$DJANGO" & pids+=($!)
    export ATOLL_FRAMEWORKS=$folder
  fi
  second_pythons=()
  for sdk in "${SECOND_PYTHON_SDKS[@]}"; do
    folder=$(kept sdk "$sdk")
    install_once "$folder" install_python "$sdk" & pids+=($!)
    second_pythons+=("$folder/python/bin/python")
  done
  if [ "$(node --print 'parseInt(process.versions.node)')" -ge 20 ]; then
    folder=$(kept inspector "$INSPECTOR")
    install_once "$folder" install_node "$INSPECTOR" & pids+=($!)
    export ATOLL_INSPECTOR=$folder/node/node_modules/.bin/mcp-inspector
  else
    note "SKIPPED: this Node.js is too old for $INSPECTOR"
  fi
  folder=$(kept schemathesis "$SCHEMATHESIS")
  install_once "$folder" install_python "$SCHEMATHESIS" & pids+=($!)
  schemathesis=$folder/python/bin/schemathesis
  folder=$(kept prometheus debian)
  old_gvisor=$(kept runsc debian)
  { install_once "$folder" unpack_package prometheus && install_once "$old_gvisor" unpack_package runsc; } & pids+=($!)
  prometheus=$folder/usr/bin
  gvisor=$(kept gvisor "$(sha256sum < deploy/gvisor.sh)")
  install_once "$gvisor" deploy/gvisor.sh gVisor & pids+=($!)
  pebble=$(kept pebble "${PEBBLE[@]}")
  install_once "$pebble" build_with_go "${PEBBLE[@]}" & pids+=($!)
  for pid in "${pids[@]}"; do wait "$pid"; done
}

# Where the base snapshot has it, too.
install_typescript_server() { command -v typescript-language-server >/dev/null || deploy/base/typescript-server.sh /; }

run_tests() {
  say "cargo test"
  if [ -n "${ATOLL_DAEMON_PROFILE:-}" ]; then
    export ATOLL_DAEMON_BINARY=$CARGO_TARGET_DIR/daemon-static/$(uname -m)-unknown-linux-gnu/$ATOLL_DAEMON_PROFILE/atoll-daemon
  fi
  export ATOLL_BINARY=$CARGO_TARGET_DIR/debug/atoll
  export ATOLL_TESTS_REQUIRE_ALL=1 ATOLL_PYTHON=$sdks/python/bin/python ATOLL_NODE_MODULES=$sdks/node/node_modules
  export ATOLL_SECOND_PYTHONS="${second_pythons[*]}" ATOLL_OLDER_PYTHONS="${older_pythons[*]}"
  export ATOLL_SCHEMATHESIS=$schemathesis ATOLL_PROMETHEUS=$prometheus ATOLL_PEBBLE=$pebble PATH=$gvisor:$PATH
  export ATOLL_OLD_RUNSC=$old_gvisor/usr/bin/runsc
  # Twice what they take. One that hangs has said by then that it "has been running for over 60 seconds".
  timeout --verbose --kill-after=30s "$minutes"m cargo test --workspace --locked --no-fail-fast 2>&1 | tee "$log"
  if [ -n "${ATOLL_TESTS_ALL:-}" ]; then cargo test --workspace --locked --test sim -- --ignored 2>&1 | tee -a "$log"; fi
  if [ -n "${ATOLL_TESTS_ALL:-}" ]; then scripts/upgrade.sh 2>&1 | tee -a "$log"; fi
}

count_tests() {
  local passed
  passed=$(awk '/^test result:/ { sum += $4 } END { print sum + 0 }' "$log")
  [ "$passed" -gt 0 ] || die "no test ran"
  say "$passed tests passed"
}

# begin_to_compile COMMAND…: in the background.
begin_to_compile() {
  set -m
  "$@" >"$compiler_log" 2>&1 </dev/null &
  compiler=$!
  set +m
}
finish_compiling() {
  local status=0
  say "waiting for the compiler"
  wait "$compiler" || status=$?
  compiler=
  cat "$compiler_log" >&2
  return $status
}
end() {
  [ -z "$compiler" ] || kill -- -"$compiler" 2>/dev/null || true
  rm -f "$log" "$compiler_log"
}

need_root
log=$(mktemp) compiler_log=$(mktemp) compiler=
trap end EXIT
timed packages install_packages "${BUILD_PACKAGES[@]}" "${BASE_PACKAGES[@]}" "${RUNTIME_PACKAGES[@]}" jq openssh-client openssh-sftp-server busybox-static python3-venv python3-matplotlib fuse3 \
  skopeo docker-registry apache2-utils python3-pylsp node-typescript procps chromium default-jre-headless
command -v node >/dev/null || install_packages nodejs npm
install_npm
timed dashboard deploy/dashboard.sh
install_rust
timed format check_format
# Beside the making of snapshots and the installing of clients: those mostly wait, or use one processor.
begin_to_compile cargo test --workspace --locked --no-run
timed "desktop packages" install_packages $(cat deploy/base/desktop.txt)
timed "typescript-language-server" install_typescript_server
timed docker start_docker
timed "chart and module" scripts/templates.sh
timed "base snapshot" "$root/deploy/base/build.sh" >/dev/null
# For the trials of computer use on both runtimes: Docker's engine is given it by the nodes.
timed "desktop snapshot" env ATOLL_BASE_DOCKER=skip "$root/deploy/base/build.sh" desktop >/dev/null
timed "snapshot with Docker" env ATOLL_BASE_DOCKER=skip "$root/deploy/base/build.sh" docker >/dev/null
timed SDKs install_sdks
if [ -n "${ATOLL_TESTS_ALL:-}" ]; then
  timed editors install_editors
  timed checkers install_checkers
fi
timed "rest of the build" finish_compiling
begin_to_compile check_lints
timed tests run_tests
timed "rest of the lints" finish_compiling
# The program as the tests have it: an optimized one would take longer to build than it saves.
if [ -n "${ATOLL_TESTS_ALL:-}" ]; then
  timed "ordinary machine" env ATOLL_BINARY="$CARGO_TARGET_DIR/debug/atoll" scripts/vm/test.sh
  timed "packages and image" env ATOLL_BINARY="$CARGO_TARGET_DIR/debug/atoll" scripts/packages.sh
  timed arm64 env -u ATOLL_DAEMON_PROFILE scripts/vm/arm64.sh
  timed "without a checkout" env -u ATOLL_DAEMON_PROFILE scripts/sources.sh
fi
timed deny check_tree
if [ -x deploy/fuzz.sh ]; then timed fuzz deploy/fuzz.sh; fi
count_tests
print_timings
