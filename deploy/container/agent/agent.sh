#!/bin/bash
# Starts the Helm chart's agent. Charts use this path, so that they work with the images of other releases.
set -euo pipefail
# Kubernetes discards a hook's output, so it goes to the container's log.
[ "${1:-}" != drain-hook ] || exec >/proc/1/fd/1 2>&1
exec atoll helm-agent "$@"
