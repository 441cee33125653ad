#!/usr/bin/env bash
# Puts gVisor's program `runsc` into a folder: built from source where there is a recent Go, else the official release.
#
#   deploy/gvisor.sh DIR
set -euo pipefail
: "${1:?usage: $0 DIR}"
VERSION=v0.0.0-20260915211658-a6f909f08a72

mkdir -p "$1" && folder=$(cd "$1" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
build() {
  go mod init build &&
    go get "gvisor.dev/gvisor/runsc@$VERSION" &&
    CGO_ENABLED=0 go build -trimpath -ldflags '-s -w' -o runsc gvisor.dev/gvisor/runsc
}
download() {
  local from
  from=https://storage.googleapis.com/gvisor/releases/release/latest/$(uname -m)
  curl -fsSL --proto '=https' --retry 3 -O "$from/runsc" -O "$from/runsc.sha512"
  sha512sum --check --quiet runsc.sha512
}
# A Go of a distribution may be too old.
if ! { command -v go >/dev/null && build; }; then download; fi
install -m 755 runsc "$folder/runsc"
