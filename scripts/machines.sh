# The setup and cleanup of the suites whose machines are namespaces on this host. Sourced after deploy/lib.sh.
# shellcheck shell=bash

# prepare_machines SUITE DESCRIPTION: sets $directory for the machines' files and $hierarchies for their cgroups, and
# removes both on exit. Skips the suite on a host without cgroup v1.
prepare_machines() {
  need_root
  if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    count_skipped "$2" "its machines need a host with cgroup v1"
    exit
  fi
  directory=$(mktemp -d "/var/tmp/atoll-$1.XXXXXX")
  # The machines' cgroups are below this process's own, in every hierarchy.
  mapfile -t hierarchies < <(awk -F: -v name="${directory##*/}" '{ sub("^name=", "", $2); sub("/$", "", $3) }
    $2 != "" { print "/sys/fs/cgroup/" $2 $3 "/" name }' /proc/self/cgroup)
  trap remove_machines EXIT
}

# run_in_namespaces COMMAND…: runs the command as PID 1, with its own network and mounts.
run_in_namespaces() {
  unshare --net --mount-proc --pid --kill-child "$@" &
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
