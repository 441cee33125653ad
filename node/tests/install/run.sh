#!/usr/bin/env bash
# Tests install.sh on clean Debian machines. The arguments are those of Python's unittest.
# Uses the release in ATOLL_ARTIFACTS, or else packs ATOLL_BINARY and signs it with a temporary key.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/lib.sh"

make_release() {
  openssl genpkey -quiet -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$directory/key.pem"
  DPKG_DEB_COMPRESSOR_LEVEL=0 "$root/deploy/release.sh" --key "$directory/key.pem" --binary "$ATOLL_BINARY" \
    --out "$directory/release" --without image,chart,typescript,client >/dev/null
}

clean_up() {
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

need_root
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
  count_skipped "install.sh on Debian 12 and 13" "its machines need a host with cgroup v1"
  exit
fi
directory=$(mktemp -d /var/tmp/atoll-install-test.XXXXXX)
# The machines' cgroups are below this process's own, in every hierarchy.
mapfile -t hierarchies < <(awk -F: -v name="${directory##*/}" '{ sub("^name=", "", $2); sub("/$", "", $3) }
  $2 != "" { print "/sys/fs/cgroup/" $2 $3 "/" name }' /proc/self/cgroup)
trap clean_up EXIT
[ -n "${ATOLL_ARTIFACTS:-}" ] || make_release
export ATOLL_INSTALL_RELEASE=${ATOLL_ARTIFACTS:-$directory/release} ATOLL_INSTALL_WORK=$directory
export ATOLL_INSTALL_CGROUPS="${hierarchies[*]}" PYTHONPATH=$root/scripts/tests
cd "$root/node/tests/install"
# The shell stays PID 1, to reap orphaned processes.
# shellcheck disable=SC2016  # The inner shell expands these variables.
unshare --net --mount-proc --pid --kill-child sh -ec '
  ip link set lo up
  ip link add lan up address 02:00:00:00:00:01 type bridge
  ip address add 192.0.2.254/24 dev lan
  "$@" & wait $!' sh python3 -B "$root/scripts/run_python_tests.py" "$@" &
namespace=$!
wait $namespace
