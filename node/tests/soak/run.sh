#!/usr/bin/env bash
# Runs the soak test against ATOLL_BINARY, in a new network namespace. The arguments are those of soak.py.
set -euo pipefail
root=$(cd "$(dirname "$0")/../../.." && pwd)
export PYTHONPATH=$root/bench:$root/sdk/python
exec unshare --net sh -c 'ip link set lo up && exec "$@"' sh \
  "$ATOLL_SOAK_PYTHON" -B "$root/node/tests/soak/soak.py" --atoll "$ATOLL_BINARY" "$@"
