#!/usr/bin/env bash
# Builds the gVisor that the packages include and the tests use, and caches it. Needs gcc, patch, and Go or python3-venv.
#
#   deploy/gvisor.sh [DIR]              installs it, by default where a node finds it
#   deploy/gvisor.sh --cached [ARCH]    prints the directory of the cached build for amd64 or arm64
#   deploy/gvisor.sh --pin REVISION     moves to a revision of upstream's branch `go`, and refreshes the patches
set -euo pipefail
script=$(realpath "${BASH_SOURCE[0]}")
# shellcheck source=deploy/lib.sh
. "$(dirname "$script")/lib.sh"
VERSION=v0.0.0-20261203234649-79e94b173005
MODULE=gvisor.dev/gvisor
PROGRAMS=("$MODULE/runsc" "$MODULE/runsc/cmd/sentry")
GENERATOR=$(dirname "$script")/gvisor-seccomp.go
STUB_FILTERS=$(dirname "$script")/gvisor-stub-filters.go
PATCHES=("$(dirname "$script")"/gvisor-patches/*.patch)
# The runner recognizes the included build by "+atoll." in its version. The number identifies the patch series.
SUFFIX=+atoll.modified.2
umask 022

# apply_patch DIR FILE OPTION…
apply_patch() { patch --directory "$1" --input "$2" --strip 1 --force --silent --no-backup-if-mismatch "${@:3}"; }

# Replaces the module with a patched copy of its source.
prepare_source() {
  local source file
  source=$(go list -m -f '{{.Dir}}' $MODULE) && rm -rf gvisor && cp -r --no-preserve=mode "$source" gvisor &&
    go mod edit -replace $MODULE=./gvisor || return
  for file in "${PATCHES[@]}"; do
    apply_patch gvisor "$file" --fuzz 0 || die "$file does not apply to gVisor $VERSION"
  done
  precompile_filters
}

# Adds the precompiled seccomp filters that upstream's own build generates to the copy of the source. The generator
# has to run on the target architecture, so a cross build compiles its filters whenever a sandbox starts instead.
precompile_filters() {
  [ "$machine" = x86_64 ] || cp "$STUB_FILTERS" gvisor/pkg/sentry/platform/systrap/stubfilter_precompiled.go || return
  [ "$machine" = "$(uname -m)" ] || return 0
  # The generator discards the filters for GPUs and other devices, which would take most of its time.
  local options=gvisor/runsc/boot/filter/config/config_precompiled.go
  sed 's/opt.HostFS != HostFSNone && opt.HostFS != HostFSReadWrite && (/(/' $options >options.overlay &&
    printf '{"Replace": {"%s": "options.overlay"}}' $options >overlay.json || return
  cp "$GENERATOR" generator.go && CGO_ENABLED=0 go run -trimpath -overlay overlay.json generator.go gvisor
}

# Builds the helper binaries that runsc cannot start a sandbox without. Atoll uses none of the optional ones.
build_helpers() {
  local source helper
  source=$(go list -m -f '{{.Dir}}' $MODULE) && mkdir -p "$1/gvisor-bin" && mv "$1/sentry" "$1/gvisor-bin/gvisor_sentry" || return
  # These programs have their own entry points, and run where there is no C library.
  for helper in prewarmer:gvisor-sentry-prewarmer procumounter:gvisor-proc-umounter; do
    "$compiler" -Os -s -static -no-pie -nostdlib -ffreestanding -fno-pie -fno-stack-protector -fno-asynchronous-unwind-tables \
      -Wl,--build-id=none -o "$1/gvisor-bin/${helper#*:}" "$source/runsc/${helper%:*}/${helper%:*}.c" || return
  done
}

# Prints the licences of gVisor and of all code that is linked into it.
print_licences() {
  local modules name source file
  modules=$(CGO_ENABLED=0 go list -deps -f '{{with .Module}}{{.Path}}@{{.Version}} {{.Dir}}{{end}}' "${PROGRAMS[@]}" | sort -u) || return
  echo "runsc and gvisor-bin are built from modified source of gVisor (https://gvisor.dev), Copyright The gVisor Authors."
  echo "Atoll applies these patches from its directory deploy/gvisor-patches, under gVisor's licence:"
  for file in "${PATCHES[@]}"; do
    echo "  ${file##*/}: $(head -n 1 "$file")"
  done
  echo "The build may replace its *filter_precompiled.go files with ones that are derived from gVisor's own seccomp rules."
  echo "The binaries contain the following Go modules, under these licences."
  while read -r name source; do
    [ -n "$name" ] || continue
    printf '\n======== %s\n\n' "$name"
    for file in "$source"/{LICEN[CS]E,COPYING,NOTICE}*; do
      [ ! -f "$file" ] || cat "$file" || return
    done
  done <<<"$modules"$'\n'"go$GO $(go env GOROOT)"
}

finish() { build_helpers "$1" && print_licences >"$1/runsc.copyright"; }

# Sets $cached to the directory of the build for an architecture.
build() {
  local machine tool
  case $1 in
    amd64 | x86_64) machine=x86_64 GOARCH=amd64 ;;
    arm64 | aarch64) machine=aarch64 GOARCH=arm64 ;;
    *) die "gVisor supports only amd64 and arm64, and not $1" ;;
  esac
  cached=$(cache_dir)/gvisor/$GOARCH-$(cat "$script" "$GENERATOR" "$STUB_FILTERS" "${PATCHES[@]}" - <<<"$GO" | sha256sum | cut -c1-12)
  [ ! -d "$cached" ] || return 0
  if [ $machine = "$(uname -m)" ]; then compiler=gcc; else compiler=$machine-linux-gnu-gcc; fi
  for tool in "$compiler" patch; do
    command -v "$tool" >/dev/null || die "building gVisor requires $tool; install it, and run this again"
  done
  say "building gVisor $VERSION for $GOARCH, which takes several minutes"
  mkdir -p "$(dirname "$cached")"
  partial=$(mktemp -d "$cached.XXXXXX")
  trap 'rm -rf "$partial"' EXIT
  # Saved memory is tied to the exact binaries, so the Go version is pinned too.
  GOARCH=$GOARCH GOTOOLCHAIN=go$GO GO_LDFLAGS="-X $MODULE/runsc/version.version=$VERSION$SUFFIX" \
    GO_BEFORE_BUILD=prepare_source GO_AFTER_BUILD=finish build_with_go "$partial" "${PROGRAMS[@]/%/@$VERSION}" >&2 || die "could not build gVisor; see the messages above"
  chmod 755 "$partial"
  # A concurrent build may have finished first.
  mv -T "$partial" "$cached" || [ -d "$cached" ]
}

# Changes $VERSION and the patches, but only if all of them apply.
pin() {
  local module version work file
  module=$(cd / && GOTOOLCHAIN=go$GO go mod download -json "$MODULE@$1") || die "cannot download gVisor $1: $module"
  version=$(jq -r .Version <<<"$module")
  work=$(mktemp -d)
  cp -r --no-preserve=mode "$(jq -r .Dir <<<"$module")" "$work/gvisor"
  cd "$work/gvisor"
  git init --quiet
  for file in "${PATCHES[@]}"; do
    git add --all --force
    apply_patch . "$file" --merge ||
      die "$file has conflicts; resolve them in $PWD, replace the patch's diff with that of 'git add -N . && git diff', and run this again"
    git add --intent-to-add --force .
    { sed '/^diff --git /,$d' "$file" && git diff-files --patch | grep -v '^index '; } >"$work/${file##*/}"
  done
  cp "$work"/*.patch "$(dirname "${PATCHES[0]}")"
  sed -i "s/^VERSION=.*/VERSION=$version/" "$script"
  rm -rf "$work"
  note "pinned gVisor $version; review the patches, and run the suites gvisor and gvisor_parity"
}

case $#:${1:-} in
  2:--pin) pin "$2" ;;
  [12]:--cached)
    build "${2:-$(uname -m)}"
    echo "$cached"
    ;;
  0: | 1:[!-]*)
    folder=${1:-/usr/local/lib/atoll/gvisor}
    mkdir -p "$folder/gvisor-bin" || die "cannot write to $folder; use sudo, or name another directory"
    build "$(uname -m)"
    install -m 755 "$cached"/gvisor-bin/* "$folder/gvisor-bin/"
    install -m 755 "$cached/runsc" "$folder/"
    install -m 644 "$cached/runsc.copyright" "$folder/"
    note "installed gVisor in $folder; restart the runner and the node to use it"
    ;;
  *) die "usage: $0 [DIR | --cached [amd64|arm64] | --pin REVISION]" ;;
esac
