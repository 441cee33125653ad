#!/usr/bin/env bash
# Makes the image of a node, without Docker and without any registry but Atoll's: a throwaway node builds the Dockerfile, and
# skopeo takes the image from it. The archive is an OCI layout, and `docker load` reads it, too. deploy/package.sh calls this.
#
#   deploy/container/image.sh ATOLL ATOLL.deb ATOLL-BASE.deb OUT.tar
#
# The node takes four ports of 127.0.0.1 from ATOLL_BASE_PORT (19100) on.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"
atoll=$1 package=$2 base_package=$3 archive=$4
port=${ATOLL_BASE_PORT:-19100}
# What the package depends on, and curl and jq for health checks and operators' scripts.
# The runner loads its AppArmor profile with the parser in apparmor.
PACKAGES=apparmor,ca-certificates,curl,e2fsprogs,iproute2,iptables,jq,nftables,passwd
# Debian's rclone is too old for Google Cloud Storage.
RCLONE=1.73.3

# Copies rclone into a directory. Compiling it takes several minutes, so this prefers conda-forge's build.
add_rclone() {
  local cached
  cached=$(cache_dir)/rclone-$RCLONE
  if [ ! -x "$cached/bin/rclone" ]; then
    rm -rf "$cached"
    if command -v micromamba >/dev/null; then
      micromamba create --quiet --yes --prefix "$cached" --override-channels --channel conda-forge rclone=$RCLONE >&2
    else
      build_with_go "$cached/bin" github.com/rclone/rclone@v$RCLONE
    fi
  fi
  install "$cached/bin/rclone" "$1/"
  install -m 644 "$root/deploy/container/rclone.copyright" "$1/"
}

build() {
  local system
  mkdir "$work/context"
  system=$(small_system $PACKAGES)
  cp "$system" "$work/context/system.tar"
  add_rclone "$work/context"
  cp "$package" "$work/context/atoll.deb"
  cp "$base_package" "$work/context/atoll-base.deb"
  cp "$root/deploy/container/Dockerfile" "$work/context/"
  # A cache of its own, so that no layer of this build stays behind.
  mkdir "$work/cache" && ln -s "$(cache_dir)/base" "$work/cache/base"
  start_dev "$atoll" "$work" --runtime embedded --base-port "$port" --cache-dir "$work/cache"
  "$atoll" snapshot create node --dockerfile "$work/context/Dockerfile" >&2
}

take() {
  local built version layout=$work/layout
  built=$("$atoll" snapshot info node | jq -r '.ref | sub("^[^/]*/"; "")')
  version=$(dpkg-deb --field "$package" Version)
  # Not as an argument, which every user could read.
  (umask 077 && jq -n --arg host "127.0.0.1:$port" '{auths: {($host): {auth: ("atoll:" + env.DAYTONA_API_KEY | @base64)}}}' >"$work/auth.json")
  skopeo --insecure-policy copy --quiet --src-tls-verify=false --src-authfile "$work/auth.json" "docker://127.0.0.1:$port/$built" "oci:$layout:$version"
  # What containerd and Docker call it.
  jq -c --arg name "docker.io/library/atoll:$version" '.manifests[0].annotations["io.containerd.image.name"] = $name' "$layout/index.json" >"$work/index.json"
  mv "$work/index.json" "$layout/"
  jq -c --arg version "$version" 'def file: "blobs/" + (.digest | sub(":"; "/"));
    [{Config: (.config | file), Layers: [.layers[] | file], RepoTags: ["atoll:" + $version, "atoll:latest"]}]' \
    "$layout/blobs/$(jq -r '.manifests[0].digest' "$layout/index.json" | tr : /)" >"$layout/manifest.json"
  tar -C "$layout" --sort=name --owner=0 --group=0 --numeric-owner -cf "$archive" oci-layout index.json manifest.json blobs
}

need_root
install_packages "${BASE_PACKAGES[@]}" "${RUNTIME_PACKAGES[@]}" e2fsprogs jq skopeo
say "building the node image"
work=$(mktemp -d)
trap 'stop_dev; rm -rf --one-file-system "$work"' EXIT
build
take
