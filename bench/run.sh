#!/usr/bin/env bash
# Measures a release build beside its references and prints the raw tables. Progress goes to stderr.
#
#   bench/run.sh                  everything
#   bench/run.sh create delete    only these
#                                 (see ALL below; only when named: gvisor and gvisor-create, which need runsc, and mixed, which takes 80 minutes)
#   bench/run.sh database-log     a variant of database: -log, -volume, -postgresql, or -tenfold, which needs 35 GiB in TMPDIR
#
# RUNTIME=docker    measures the docker runtime's nodes instead of the embedded runtime's
# RUNTIME=gvisor    runs the sandboxes on gVisor, which needs a recent runsc in PATH (deploy/gvisor.sh)
# REFERENCE=FILE    the program of another release, which gvisor-create runs as a second cluster on the next thirty ports
# RUNTIME=vm        runs the sandboxes in virtual machines, which needs KVM and deploy/vm.sh; lower MANY to fit the memory
# MANY=500          idle sandboxes kept at once
# DATABASE_MIB=1000 the size of the large database
# BASE_PORT=9400    the first of thirty ports for the nodes
# SMOKE=1           a tenth of the samples: to see whether everything works
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/../deploy/lib.sh"
. "$root/scripts/fixtures.sh"
need_root
ALL=(create starts warm burst delete exec e2b files live idle commit month preview connections hostile ssh secrets keys checkpoints forks database loss records)
[ $# -gt 0 ] || set -- "${ALL[@]}"
ulimit -n "$(ulimit -Hn)"
: "${RUNTIME:=embedded}" "${MANY:=500}" "${BASE_PORT:=9400}" "${SMOKE:=}" "${REFERENCE:=}"
reference=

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
  wait_for_nodes "$dev" "$dir/ready.json" "$dir/dev.log"
}

start_reference() {
  "$REFERENCE" dev --nodes 3 --runtime "$RUNTIME" --base-port $((BASE_PORT + 30)) --sandboxes-max 300 --data-dir "$dir/reference" \
    --ready-file "$dir/reference.json" >"$dir/reference.log" 2>&1 &
  reference=$!
  wait_for_nodes "$reference" "$dir/reference.json" "$dir/reference.log"
}

# wait_for_nodes PID READY_FILE LOG
wait_for_nodes() {
  for _ in $(seq 600); do
    [ -s "$2" ] && return
    kill -0 "$1" 2>/dev/null || { tail -n 30 "$3" >&2; die "atoll dev exited"; }
    sleep 0.1
  done
  die "the cluster is not ready after 60 s"
}

stop_nodes() {
  trap - EXIT
  for pid in "$dev" ${reference:+"$reference"}; do
    kill -TERM "$pid" 2>/dev/null || true
    wait "$pid" 2>/dev/null || true
  done
  reference=
  rm -rf --one-file-system "$dir"
}

print_section() {
  printf '### %s\n\n%s, %s, runtime %s, Linux %s.\n\n' "$1" "$(date -u '+%Y-%m-%d %H:%M UTC')" "$profile" "$RUNTIME" "$(uname -r)"
  cat "$dir/figures.md"
  [ -z "$reference" ] || echo "- The reference release is $("$REFERENCE" --version)."
  echo
}

say "comparing with Docker $(docker version --format '{{.Server.Version}}'), etcd $(etcd --version | sed -n 's/^etcd Version: //p'), $(nginx -v 2>&1 | sed 's/.*: //'), $(ssh -V 2>&1 | cut -d, -f1)"
failed=0
# Each has a new cluster, so that its figures do not depend on what was measured before.
for what in "$@"; do
  # As after a reboot. A program that was just linked lies in the page cache in large pieces, of which the kernel maps some 3 MiB more.
  if [ "$what" = mixed ]; then sync "$ATOLL" && dd if="$ATOLL" iflag=nocache count=0 status=none; fi
  if [ "$what" = database-postgresql ]; then with_postgresql >&2; fi
  if [[ $what = forks || $what = database* ]]; then start_nodes --separate-layers; else start_nodes; fi
  if [ "$what" = gvisor-create ] && [ -n "$REFERENCE" ]; then start_reference; fi
  if ! "$ATOLL_BENCH" run --ready-file "$dir/ready.json" ${reference:+--reference-ready-file "$dir/reference.json"} \
    --many "$MANY" --database-mib "${DATABASE_MIB:-1000}" ${ATOLL_POSTGRESQL:+--postgresql "$ATOLL_POSTGRESQL"} \
    --seed "$(cache_dir)/base/atoll-base.oci" ${SMOKE:+--smoke} "$what" >"$dir/figures.md"; then
    failed=1
    tail -n 15 "$dir"/nodes/*/node.log >&2
  fi
  print_section "$what"
  stop_nodes
done
exit "$failed"
