#!/usr/bin/env bash
# Runs the tests of this directory against ATOLL_BINARY. The arguments are those of Python's unittest.
# The namespaces keep the host's network and mounts untouched, and terminate every process on exit.
set -euo pipefail
if [ $$ != 1 ]; then exec unshare --net --mount-proc --pid --kill-child "$0" "$@"; fi
cd "$(dirname "$0")"
export PYTHONPATH=${PYTHONPATH:+$PYTHONPATH:}$PWD/../../../bench
ip link set lo up
ip link add lan address 02:00:00:00:00:01 type bridge
ip address add 192.0.2.254/24 dev lan
ip link set lan up
# This shell stays PID 1, to reap orphaned processes.
"$ATOLL_PYTHON" -B ../../../scripts/run_python_tests.py "$@" &
wait $!
