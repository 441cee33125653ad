#!/usr/bin/env bash
# Checks that the release in ATOLL_ARTIFACTS is complete, and that its chart and language packages install and load.
# The suites test those packages' behaviour from their sources. scripts/release_check.py calls this script.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../deploy/lib.sh"
. "$root/deploy/release/settings.sh"
cd "$ATOLL_ARTIFACTS"
version=$(release_version) arch=$(dpkg --print-architecture)
chart=atoll-chart-$version.tgz wheel=atoll_sdk-$version-py3-none-any.whl npm_package=atoll-sdk-$version.tgz
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

say "the Python package"
python3 -m venv "$scratch/python"
"$scratch/python/bin/pip" install --quiet --disable-pip-version-check "./$wheel"
"$scratch/python/bin/python" -c 'from atoll_sdk import Atoll'

say "the chart"
provide helm kubernetes-helm=4.2.0 || exit 2
[[ $(helm template atoll "./$chart") = *"atoll:$version"* ]] || die "$chart does not use the image atoll:$version"

say "the list of files"
missing=() vm=()
[ "$arch" != amd64 ] || vm=("atoll-vm_${version}_$arch.deb" "atoll-vm-$version-linux-$arch.tar.gz")
for file in atoll{,-base}_"${version}_$arch.deb" "atoll-$version-linux-$arch.tar.gz" "atoll-base-$version-linux-$arch.tar" \
  "atoll-image-$version-$arch.tar" "atoll-$version-$arch.cdx.json" "$chart" "$wheel" "$npm_package" install.sh \
  "atoll-cli-$version-linux-$arch.tar.gz" "atoll-cli-$version"-{macos-{arm64,amd64}.tar.gz,windows-amd64.zip} "${vm[@]}"; do
  grep -qF "  $file" SHA256SUMS || missing+=("$file")
done
[ ${#missing[@]} = 0 ] || die "the release lacks ${missing[*]}"

say "the TypeScript package"
npm install --silent --no-audit --no-fund --prefix "$scratch/node" "$PWD/$npm_package"
(cd "$scratch/node" && node -e 'require("node:assert").ok(require("atoll-sdk").Atoll)')
