#!/usr/bin/env bash
# Builds Atoll and gVisor on Debian, starts a three-node cluster, and runs a command in a sandbox through a node that does not own it.
# Prints the duration of each step and leaves the cluster running. A second run reuses the packages and the build.
#
#   deploy/quickstart.sh              NODES=3  REGIONS=local  BASE_PORT=9100  may be set
#   deploy/quickstart.sh stop         stops the cluster and removes its sandboxes
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"

nodes=${NODES:-3} regions=${REGIONS:-local} base_port=${BASE_PORT:-9100}
state=${XDG_STATE_HOME:-$HOME/.local/state}/atoll-quickstart
ready=$state/ready.json
atoll=$CARGO_TARGET_DIR/debug/atoll

stop_mesh() {
  [ -s "$state/dev.pid" ] || return 0
  local pid
  pid=$(cat "$state/dev.pid")
  if tr '\0' ' ' 2>/dev/null <"/proc/$pid/cmdline" | grep -q 'atoll dev'; then
    note "stopping the cluster from a previous run (pid $pid)"
    kill -TERM "$pid"
    for _ in $(seq 300); do kill -0 "$pid" 2>/dev/null || break; sleep 0.1; done
  fi
  rm -f "$state/dev.pid"
}

start_gvisor_build() {
  gvisor_log=$(mktemp)
  # In a process group of its own, so that stop_gvisor_build reaches the compilers.
  set -m
  "$root/deploy/gvisor.sh" --cached >"$gvisor_log" 2>&1 </dev/null &
  gvisor_pid=$!
  set +m
}
finish_gvisor_build() {
  local gvisor
  wait "$gvisor_pid" || { tail -n 30 "$gvisor_log" >&2; die "could not build gVisor; see the messages above"; }
  gvisor_pid=
  gvisor=$("$root/deploy/gvisor.sh" --cached)
  PATH=$gvisor:$PATH
}
stop_gvisor_build() {
  [ -z "${gvisor_pid:-}" ] || kill -- -"$gvisor_pid" 2>/dev/null || true
  rm -f "${gvisor_log:-}"
}

base_snapshot() {
  say "building the base snapshot from Debian and npm packages (no image registry needed)"
  "$root/deploy/base/build.sh" >/dev/null
}

start_mesh() {
  say "starting $nodes nodes (regions: $regions)"
  mkdir -p "$state"
  stop_mesh
  rm -f "$ready"
  setsid nohup "$atoll" dev --nodes "$nodes" --regions "$regions" --base-port "$base_port" --ready-file "$ready" \
    >"$state/dev.log" 2>&1 </dev/null &
  echo $! >"$state/dev.pid"
  for _ in $(seq 600); do
    [ -s "$ready" ] && return
    kill -0 "$(cat "$state/dev.pid")" 2>/dev/null || { tail -n 30 "$state/dev.log" >&2; die "atoll dev exited"; }
    sleep 0.1
  done
  tail -n 30 "$state/dev.log" >&2
  die "the cluster is not ready after 60 s"
}

field() { jq -r "$1" "$ready"; }

first_sandbox() {
  say "creating a sandbox"
  key=$(field .api_key)
  local first answer owner
  first=$(field '.nodes[0].http')
  answer=$(curl -fsS -X POST "$first/api/sandbox" -H "Authorization: Bearer $key" -H 'Content-Type: application/json' -d '{}')
  sandbox=$(jq -r .id <<<"$answer")
  [ "$(jq -r .state <<<"$answer")" = started ] || die "the sandbox did not start: $answer"
  owner=$(jq -r .runnerId <<<"$answer")
  owner_pid=$(jq -r --arg owner "$owner" '.nodes[] | select(.id == $owner) | .pid' "$ready")
  # Use a node that does not own the sandbox, to show that any node can serve the request.
  other=$(jq -r --arg owner "$owner" '[.nodes[] | select(.id != $owner)][0] // .nodes[0] | .http' "$ready")
  note "sandbox $sandbox runs on node $owner, isolated by $(jq -r .isolation <<<"$answer"); running a command through $other:"
  curl -fsS -X POST "$other/toolbox/$sandbox/process/execute" -H "Authorization: Bearer $key" \
    -H 'Content-Type: application/json' -d '{"command": "echo \"hello from $(hostname), as $(whoami), $(python3 --version)\""}' |
    jq -r .result | sed 's/^/   /' >&2
}

next_steps() {
  cat <<EOF

The cluster is running (pid $(cat "$state/dev.pid")). Stop it with 'deploy/quickstart.sh stop'. Open the dashboard on this machine:

  $other/dashboard/#key=$key

Next steps:

  export DAYTONA_API_URL=$other/api DAYTONA_API_KEY=$key

  # curl: run a command in the sandbox, through any node
  curl -sS $other/toolbox/$sandbox/process/execute -H "Authorization: Bearer \$DAYTONA_API_KEY" \\
       -H 'Content-Type: application/json' -d '{"command": "uname -a"}'

  # Python SDK, unmodified
  python3 -m venv ~/atoll-sdk && ~/atoll-sdk/bin/pip install -q daytona==0.226.1
  ~/atoll-sdk/bin/python -c 'from daytona import Daytona; s = Daytona().create(); print(s.process.exec("echo hi from \$(hostname)").result); s.delete()'

  # CLI, through any node; see 'atoll help'
  $atoll sandbox exec $sandbox 'uname -a'
  $atoll sandbox ssh $sandbox

  # failover: kill the sandbox's node. After a few seconds, the sandbox restarts on another node
  # from its restore point
  kill -9 $owner_pid

  # cluster status
  $atoll cluster status

This is the fast, unoptimized build: $atoll
For installs and benchmarks, use 'cargo build --release --locked -p atoll-node', which makes target/release/atoll.

EOF
}

if [ "${1:-}" = stop ]; then
  stop_mesh
  exit
fi
need_root
timed packages install_packages "${BUILD_PACKAGES[@]}" "${BASE_PACKAGES[@]}" "${RUNTIME_PACKAGES[@]}" jq openssh-client patch python3-venv
timed npm install_npm
install_rust
trap 'stop_build; stop_gvisor_build' EXIT
say "compiling Atoll and gVisor in the background"
start_build fast --locked
start_gvisor_build
timed "base snapshot" base_snapshot
say "waiting for the compiler"
timed "rest of the build" finish_build
timed "rest of gVisor" finish_gvisor_build
timed mesh start_mesh
timed "first sandbox" first_sandbox
next_steps
print_timings
