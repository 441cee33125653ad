#!/usr/bin/env bash
# Measures a release build beside its references and prints the raw tables. Progress goes to stderr.
#
#   bench/run.sh                     the benchmarks in ALL below
#   bench/run.sh create ssh          only these
#   bench/run.sh gvisor              like gvisor-create, runs only when named, and needs runsc
#   bench/run.sh database-tenfold    a variant of database, like database-postgresql; needs 35 GiB in TMPDIR
#
# RUNTIME=docker    measures the docker runtime's nodes instead of the embedded runtime's
# RUNTIME=gvisor    runs the sandboxes on gVisor, which needs a recent runsc in PATH (deploy/gvisor.sh)
# RUNTIME=vm        runs the sandboxes in virtual machines, which needs KVM and deploy/vm.sh; lower MANY to fit the memory
# MANY=500          idle sandboxes kept at once
# DATABASE_MIB=1000 the size of the large database
# BASE_PORT=9400    the first of thirty ports for the nodes
# SMOKE=1           a tenth of the samples: to see whether everything works
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/../deploy/lib.sh"
. "$root/scripts/fixtures.sh"
need_root
ALL=(create burst e2b idle commit preview ssh forks database loss)
[ $# -gt 0 ] || set -- "${ALL[@]}"
ulimit -n "$(ulimit -Hn)"
: "${RUNTIME:=embedded}" "${MANY:=500}" "${BASE_PORT:=9400}" "${SMOKE:=}"

install_packages "${BUILD_PACKAGES[@]}" "${BASE_PACKAGES[@]}" "${RUNTIME_PACKAGES[@]}" etcd-server nginx-light openssh-client openssh-server wrk
install_npm
install_rust
start_docker
# ATOLL and ATOLL_BENCH: programs that were built before, instead of building them.
if [ -z "${ATOLL:-}" ]; then
  say "building the node"
  (cd "$root" && cargo build --profile dist --locked -p atoll-node)
  ATOLL=$CARGO_TARGET_DIR/dist/atoll
fi
if [ -z "${ATOLL_BENCH:-}" ]; then
  say "building the benchmarks"
  (cd "$root" && cargo build --release --locked -p atoll-bench)
  ATOLL_BENCH=$CARGO_TARGET_DIR/release/atoll-bench
fi
# Only a build with debug assertions contains this message of Rust's standard library.
profile='release build'
if grep -qaF 'unsafe precondition(s) violated' "$ATOLL"; then profile='UNOPTIMIZED DEBUG BUILD: results are not representative'; fi
"$root/deploy/base/build.sh" >/dev/null

start_nodes() {
  dir=$(mktemp -d "${TMPDIR:-/var/tmp}/atoll-bench.XXXXXX")
  # The nodes run as users of their own, and pass through it to their folders.
  chmod 0711 "$dir"
  # The idle sandboxes are spread evenly, and one node is filled on purpose beside them.
  "$ATOLL" dev --nodes 3 --runtime "$RUNTIME" --base-port "$BASE_PORT" --sandboxes-max $((MANY < 1900 ? MANY / 2 + 50 : 1024)) --data-dir "$dir/nodes" \
    "$@" --ready-file "$dir/ready.json" >"$dir/dev.log" 2>&1 &
  dev=$!
  trap stop_nodes EXIT
  for _ in $(seq 600); do
    [ -s "$dir/ready.json" ] && return
    kill -0 "$dev" 2>/dev/null || { tail -n 30 "$dir/dev.log" >&2; die "atoll dev exited"; }
    sleep 0.1
  done
  die "the cluster is not ready after 60 s"
}

stop_nodes() {
  trap - EXIT
  kill -TERM "$dev" 2>/dev/null || true
  wait "$dev" 2>/dev/null || true
  rm -rf --one-file-system "$dir"
}

print_section() {
  printf '### %s\n\n%s, %s, runtime %s, Linux %s.\n\n' "$1" "$(date -u '+%Y-%m-%d %H:%M UTC')" "$profile" "$RUNTIME" "$(uname -r)"
  cat "$dir/figures.md"
  echo
}

say "comparing with Docker $(docker version --format '{{.Server.Version}}'), etcd $(etcd --version | sed -n 's/^etcd Version: //p'), $(nginx -v 2>&1 | sed 's/.*: //'), $(ssh -V 2>&1 | cut -d, -f1)"
failed=0
# Each has a new cluster, so that its figures do not depend on what was measured before.
for what in "$@"; do
  if [ "$what" = database-postgresql ]; then with_postgresql >&2; fi
  if [[ $what = forks || $what = database* ]]; then start_nodes --separate-layers; else start_nodes; fi
  if ! "$ATOLL_BENCH" run --ready-file "$dir/ready.json" \
    --many "$MANY" --database-mib "${DATABASE_MIB:-1000}" ${ATOLL_POSTGRESQL:+--postgresql "$ATOLL_POSTGRESQL"} \
    ${SMOKE:+--smoke} "$what" >"$dir/figures.md"; then
    failed=1
    tail -n 15 "$dir"/nodes/*/node.log >&2
  fi
  print_section "$what"
  stop_nodes
done
exit "$failed"
