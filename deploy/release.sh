#!/usr/bin/env bash
# Builds and signs every file of a release. It publishes nothing. See docs/internals/releasing.md.
#
#   deploy/release.sh --key FILE [OPTION…]
#     --key FILE            the private signing key
#     --download-url URL    where the files will be published, which install.sh uses by default
#     --out DIR             a new or empty directory; default: target/artifacts/VERSION
#     --binary PATH         packs this binary instead of building one
#     --include DIR         adds the output of deploy/package.sh on a machine of another architecture
#     --without PART,…      leaves out parts, for a test build: image, chart, python, typescript, client,
#                           or only the client for macos or windows
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
. "$root/deploy/release/settings.sh"
PARTS=(image chart python typescript client macos windows)

usage() { die "usage: $0 --key FILE [--download-url URL] [--out DIR] [--binary PATH] [--include DIR] [--without PART,…]"; }
includes() { [[ ,$without, != *,$1,* ]]; }

check_versions() {
  local file
  for file in deploy/helm/atoll/Chart.yaml sdk/python/pyproject.toml sdk/typescript/package.json; do
    grep -Eq "^ *\"?version\"?( =|:) \"?$version\"?,?$" "$root/$file" || die "$file does not have the version $version of Cargo.toml"
  done
  [ -z "$binary" ] || [ "$("$binary" --version)" = "atoll $version" ] || die "$binary is not Atoll $version"
}

build_packages() {
  local up_to=base
  if includes image; then up_to=image; fi
  "$root/deploy/package.sh" --up-to $up_to ${binary:+--binary "$binary"} --out "$out" >/dev/null
}

include_packages() {
  (cd "$1" && sha256sum --check --quiet SHA256SUMS) || die "$1 is not the intact output of deploy/package.sh"
  cp --no-clobber "$1"/atoll*"$version"* "$out/"
}

build_chart() {
  provide helm kubernetes-helm=4.2.0 || die "packaging the chart requires helm"
  helm package "$root/deploy/helm/atoll" --destination "$scratch" >/dev/null
  mv "$scratch/atoll-$version.tgz" "$out/atoll-chart-$version.tgz"
}

build_python() {
  python3 -m venv "$scratch/python"
  "$scratch/python/bin/pip" wheel --quiet --disable-pip-version-check --no-deps --wheel-dir "$out" "$root/sdk/python"
}

# npm compiles the package in its directory, so this packs a copy.
build_typescript() {
  mkdir "$scratch/typescript"
  cp -r "$root"/sdk/typescript/{src,package.json,tsconfig.json} "$root/LICENSE" "$scratch/typescript/"
  (cd "$scratch/typescript" && npm pack --silent --pack-destination "$out" >/dev/null)
  tar -tzf "$out/atoll-sdk-$version.tgz" package/dist/index.js >/dev/null || die "the TypeScript package was not compiled"
}

build_clients() {
  local client=$root/deploy/release/client.sh
  timed client "$client" "$out"
  if includes macos; then
    timed "macos arm64" "$client" "$out" aarch64-apple-darwin
    timed "macos amd64" "$client" "$out" x86_64-apple-darwin
  fi
  if includes windows; then timed windows "$client" "$out" x86_64-pc-windows-gnu; fi
}

version=$(release_version)
key='' url='' binary='' without='' included=() out=$CARGO_TARGET_DIR/artifacts/$version
while [ $# -gt 0 ]; do
  case $1:${2:-} in
    --key:?*) key=$(realpath -m "$2") ;;
    --download-url:?*) url=$2 ;;
    --out:?*) out=$2 ;;
    --binary:?*) binary=$(realpath -e "$2") ;;
    --include:?*) included+=("$(realpath -e "$2")") ;;
    --without:?*) without=$2 ;;
    *) usage ;;
  esac
  shift 2
done
[ -n "$key" ] || usage
for part in ${without//,/ }; do
  [[ " ${PARTS[*]} " = *" $part "* ]] || die "there is no part '$part'; the parts are: ${PARTS[*]}"
done
out=$(realpath -m "$out")

# These mistakes would otherwise appear only after the long build.
need_root
install_packages "${BUILD_PACKAGES[@]}" binutils dpkg-dev openssl python3 python3-venv
public_key_of "$key" "$out" >/dev/null
check_download_url "$url"
# The binary names this location in its join commands.
[ -z "$url" ] || export ATOLL_RELEASE_URL=$url
check_versions
[ -z "$(ls -A "$out" 2>/dev/null)" ] || die "$out is not empty; remove it, or pass --out"
[ -z "$(git -C "$root" status --porcelain 2>/dev/null)" ] || note "warning: the release includes uncommitted changes"
install_npm
install_rust

umask 022
mkdir -p "$out"
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
for part in chart python typescript; do
  if includes "$part"; then
    say "building the part '$part'"
    timed "$part" "build_$part"
  fi
done
timed packages build_packages
# deploy/package.sh would delete the client's tarball, so it runs first.
if includes client; then build_clients; fi
for directory in "${included[@]}"; do include_packages "$directory"; done
say "writing the software bill of materials"
timed sbom python3 -B "$root/deploy/release/sbom.py" "$version" "$out"
say "signing"
timed signature "$root/deploy/release/sign.sh" "$key" "$out" "$url"
print_timings >&2
[ -z "$without" ] || note "warning: this release lacks these parts: $without"
ls "$out"/*
