#!/usr/bin/env bash
# Runs the tests of this directory against ATOLL_BINARY, in a new network namespace. The arguments are those of
# Python's unittest.
set -euo pipefail
cd "$(dirname "$0")"
PATH=$(dirname "$ATOLL_BINARY"):$PATH
export PYTHONPATH=$PWD/../../../bench
exec unshare --net sh -c 'ip link set lo up && exec "$@"' sh "$ATOLL_PYTHON" -B ../../../scripts/run_python_tests.py "$@"
