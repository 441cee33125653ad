#!/usr/bin/env bash
# Runs the tests of this directory on the machines of the join suite. The arguments are those of unittest's discovery.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
PYTHONPATH=$here/../join exec "$here/../join/run.sh" discover --start-directory "$here" "$@"
