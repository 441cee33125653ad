#!/usr/bin/env bash
# A provider for the autoscaler whose machines are processes on this host, with their data in MACHINES_DIR.
set -euo pipefail
dir=$MACHINES_DIR/$2
case $1 in
  create)
    mkdir "$dir"
    atoll node join --no-start --name "$2" --region "$3" --address 127.0.0.1 --base-port 9500 --data-dir "$dir/data"
    exec &>"$dir/log"
    # The node and the runner exit with their parent, which is the `sleep` below.
    (
      parent=$BASHPID
      atoll runner --config "$dir/data/node.toml" --parent "$parent" --remove-with-parent &
      atoll node start --config "$dir/data/node.toml" --parent "$parent" &
      exec sleep infinity
    ) &
    echo $! >"$dir/pid"
    ;;
  delete)
    if [ -e "$dir/pid" ]; then
      kill "$(cat "$dir/pid")"
      flock "$dir/data.runner/runner.lock" true
    fi
    rm -rf --one-file-system "$dir"
    ;;
esac
