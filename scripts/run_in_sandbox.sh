#!/usr/bin/env bash
# Runs the daemon's test binary as root inside a real sandbox, so that the daemons it starts use that sandbox's kernel.
#
#   scripts/run_in_sandbox.sh LEVEL TARGET/deps/BINARY [ARGUMENT…]
#
# The sandbox belongs to a new single-node cluster of TARGET/atoll. It gets copies of the binary, of TARGET/atoll-daemon
# and of strace at their paths on the host. Except in a virtual machine, it also gets the Python SDK, ts-node, Java and R.
# Its snapshot has the other programs that the tests run.
set -euo pipefail
level=$1 binary=$2
target=$(dirname "$(dirname "$binary")")
snapshot=${ATOLL_TEST_SNAPSHOT:-atoll-e2b-interpreter}
READY_TIMEOUT_S=120
CPUS=2
MEMORY_GIB=4

directory=$(mktemp -d -t atoll-test-XXXXXX)
# The node runs as a separate user.
chmod 755 "$directory"
# Keep this cluster's login out of the developer's own CLI configuration.
export XDG_CONFIG_HOME=$directory/config
unset ATOLL_PROFILE
ready=$directory/ready.json
"$target/atoll" dev --nodes 1 --runtime "$level" --data-dir "$directory/data" --ready-file "$ready" \
  >"$directory/dev.log" 2>&1 &
dev=$!
trap 'kill "$dev" 2>/dev/null || true; wait; rm -rf --one-file-system "$directory"' EXIT

until [ -e "$ready" ]; do
  if ! kill -0 "$dev" 2>/dev/null || ((SECONDS > READY_TIMEOUT_S)); then
    echo "error: the cluster has not started: $(<"$directory/dev.log")" >&2
    exit 1
  fi
  sleep 0.1
done
DAYTONA_API_URL=$(jq -r '.nodes[0].http + "/api"' "$ready")
DAYTONA_API_KEY=$(jq -r .api_key "$ready")
export DAYTONA_API_URL DAYTONA_API_KEY
sandbox() { "$target/atoll" sandbox "$@"; }

# In a virtual machine, each write is a request to the host, so this uses blocks of 1 MiB.
extract() {
  sandbox exec --interactive tests sudo tar --extract --absolute-names --blocking-factor=2048 --read-full-records "$@"
}

# The sandbox has no network to install packages from. Symbolic links are followed, because many point into /etc.
copy_with_libraries() {
  local libraries
  # ldd fails for scripts. The snapshot keeps the libraries that it already has.
  libraries=$(find -L "$@" -type f \( -name '*.so' -o -executable \) -exec ldd {} + 2>/dev/null || true)
  mapfile -t libraries < <(awk '$2 == "=>" && $3 ~ /^\// { print $3 }' <<<"$libraries" | sort -u)
  tar --create --absolute-names --dereference --hard-dereference --exclude=src.zip "$@" "${libraries[@]}" |
    extract --skip-old-files
}

copy_language_fixtures() {
  local files interpreter java
  # The other packages have 25,000 files, which no test uses.
  files=$(npm query --prefix "${ATOLL_NODE_MODULES%/*}" '#ts-node, #ts-node *' | jq -r '.[].path')
  mapfile -t files <<<"$files"
  files+=("$ATOLL_NODE_MODULES/.bin" "${ATOLL_PYTHON%/bin/*}")
  # The virtual environment links to its interpreter. The snapshot has Debian's.
  interpreter=$("$ATOLL_PYTHON" -c 'import sys; print(sys.base_prefix)')
  [ "$interpreter" = /usr ] || files+=(--exclude={"$interpreter/lib/*/site-packages","$interpreter/lib/*/test"} "$interpreter")
  tar --create --absolute-names --exclude=__pycache__ "${files[@]}" | extract

  java=$(realpath -e "$(command -v java)")
  copy_with_libraries /usr/bin/{R,Rscript} /usr/{lib,share}/R "${java%/bin/java}"/{bin,conf,lib} \
    /etc/fonts /usr/share/fonts/truetype/dejavu
  sandbox exec tests sudo ln --symbolic --force "$java" /usr/bin/java
}

sandbox create tests --snapshot "$snapshot" --cpu "$CPUS" --memory "$MEMORY_GIB" --disk 5 --auto-stop 0 >/dev/null
# scripts/parity.py requires this line.
echo "isolation level: $(sandbox info tests --output json | jq -r .isolation)"

tar --create --absolute-names "$binary" "$target/atoll-daemon" | extract
copy_with_libraries /usr/bin/strace
# scripts/parity.py leaves out the tests that need them.
[ "$level" = vm ] || copy_language_fixtures

sandbox exec tests -- sudo env LANG=C.UTF-8 ATOLL_PYTHON="$ATOLL_PYTHON" ATOLL_NODE_MODULES="$ATOLL_NODE_MODULES" \
  ATOLL_TEST_ISOLATION="$level" ATOLL_TEST_SANDBOX_CPUS="$CPUS" ATOLL_TEST_SANDBOX_MEMORY_GIB="$MEMORY_GIB" "${@:2}"
