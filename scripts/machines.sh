# The setup and cleanup of the suites whose machines are namespaces on this host. Sourced after deploy/lib.sh.
# shellcheck shell=bash

# prepare_machines SUITE: sets $directory for the machines' files and $hierarchies for their cgroups, and removes both
# on exit.
prepare_machines() {
  need_root
  install_packages e2fsprogs iproute2 nftables
  directory=$(mktemp -d "/var/tmp/atoll-$1-test.XXXXXX")
  if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    # On cgroup v2, this process's own cgroup cannot enable controllers for children.
    hierarchies=("/sys/fs/cgroup/${directory##*/}")
  else
    # The machines' cgroups are below this process's own, in every hierarchy.
    mapfile -t hierarchies < <(awk -F: -v name="${directory##*/}" '{ sub("^name=", "", $2); sub("/$", "", $3) }
      $2 != "" { print "/sys/fs/cgroup/" $2 $3 "/" name }' /proc/self/cgroup)
  fi
  trap remove_machines EXIT
}

# run_on_machines SUITE [OPTION…]: runs the tests of node/tests/SUITE with their own network, mounts and processes.
run_on_machines() {
  ATOLL_CACHE_DIR=$(cache_dir)
  export ATOLL_CACHE_DIR ATOLL_MACHINES_WORK=$directory ATOLL_MACHINES_CGROUPS="${hierarchies[*]}"
  export PYTHONPATH=${root:?}/node/tests:$root/bench:$root/scripts/tests
  # These tests combine the helpers of other suites.
  [[ $1 != @(upgrade|mixed_soak) ]] || PYTHONPATH+=$(printf ':%s' "$root"/node/tests/{upgrade,install,regions,soak})
  unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
  # Suites that need a resolver start it on the bridge's address.
  echo "nameserver 192.0.2.254" >"$directory/resolv.conf"
  # The shell stays PID 1, to reap orphaned processes.
  # shellcheck disable=SC2016  # The inner shell expands these variables.
  unshare --net --mount-proc --pid --kill-child --wd "$root/node/tests/$1" sh -ec '
    ip link set lo up
    ip link add lan up address 02:00:00:00:00:01 type bridge
    ip address add 192.0.2.254/24 dev lan
    mount --bind "$ATOLL_MACHINES_WORK/resolv.conf" /etc/resolv.conf
    "$@" & wait $!' sh "${ATOLL_PYTHON:-python3}" -B "$root/scripts/run_python_tests.py" "${@:2}" &
  namespace=$!
  wait $namespace
}

remove_machines() {
  local hierarchy
  # PID 1 of the namespace takes every process with it.
  if [ -n "${namespace:-}" ] && kill -KILL "$namespace" 2>/dev/null; then wait "$namespace" || true; fi
  for hierarchy in "${hierarchies[@]}"; do
    # A frozen process cannot exit.
    find "$hierarchy" -name freezer.state -exec sh -c 'echo THAWED >"$1"' sh {} \; 2>/dev/null || true
  done
  for hierarchy in "${hierarchies[@]}"; do
    for _ in {1..60}; do
      if [ ! -d "$hierarchy" ] || find "$hierarchy" -depth -type d -delete 2>/dev/null; then break; fi
      sleep 1
    done
  done
  rm -rf --one-file-system "$directory"
}
