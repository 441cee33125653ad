#!/usr/bin/env bash
# Makes the default snapshot from Debian's packages, without any registry: an OCI layout for the nodes' stores, and an
# image for Docker where that is there. Cached outside the tree, so that only the first run takes long.
#
#   deploy/base/build.sh                        prints the image's name, e.g. atoll-base:3f2a9c01d4e5
#   deploy/base/build.sh desktop                the same with a desktop for computer use, as a second layer: atoll-desktop:…
#   deploy/base/build.sh docker                 the same with Docker Engine and Compose: atoll-docker:…
#   deploy/base/build.sh e2b                    the same with the account of E2B's base template: atoll-e2b:…
#   deploy/base/build.sh e2b-desktop            e2b with a desktop for E2B's desktop SDK: atoll-e2b-desktop:…
#   deploy/base/build.sh e2b-interpreter        e2b with IPython and data libraries: atoll-e2b-interpreter:…
#   deploy/base/build.sh VARIANT-debian13       any of these on Debian 13, e.g. atoll-base-debian13:…
#   deploy/base/build.sh --update [VARIANT]     rebuilds an image that is over a day old, with the current security updates
#   ATOLL_BASE_DOCKER=skip deploy/base/build.sh the layout only: <cache>/base/atoll-base.oci
#   ATOLL_CACHE_DIR=…                           default: /var/cache/atoll for root, else ~/.cache/atoll
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
. "$here/../cache.sh"
. "$here/debian.sh"
update=
[ "${1:-}" != --update ] || { update=yes; shift; }
variant=${1:-base} suite=bookworm suffix=
case $variant in *-debian13) variant=${variant%-debian13} suite=trixie suffix=-debian13 ;; esac
arch=$(debian_architecture)
# ts-node checks types first unless it is told not to, which takes seconds for a line of code.
# What the sandbox's user installs for itself (pip, npm, pipx, uv) is in ~/.local/bin.
environment=(PATH=/home/daytona/.local/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 TS_NODE_TRANSPILE_ONLY=true)
cache=$(cache_dir)/base
say() { printf '    %s\n' "$*" >&2; }

mkdir -p "$cache" && chmod 0755 "$(cache_dir)" "$cache"
# Two clusters that start at once both ask for it.
exec 9<"$cache"
flock --nonblock 9 || { say "waiting for another run that makes a snapshot in $cache"; flock 9; }

# The date of the last --update is part of the key, so that the earlier image stays as it is.
base_key() {
  cat "$here"/{rootfs,debian,from-npm,npm,typescript-server}.sh "$here/packages.txt" \
    <(echo "$suite $arch ${environment[*]}" "$(cat "$cache/$suite.updated" 2>/dev/null)") | sha256sum | cut -c1-12
}
if [ -n "$update" ] && [ -n "$(find "$cache/$(base_key).tar" -mtime +0 2>/dev/null)" ]; then date -u +%F >"$cache/$suite.updated"; fi
key=$(base_key)
title=atoll-$variant$suffix
layers=("$cache/$key.tar")

image_environment=("${environment[@]}")
user=
requirements=()

case $variant in
  base) ;;
  desktop | docker)
    packages=$here/$variant$suffix.txt
    [ -e "$packages" ] || packages=$here/$variant.txt
    key=$(cat "$here/layer.sh" "$packages" <(echo "$key") | sha256sum | cut -c1-12)
    layers+=("$cache/$key.tar")
    ;;
  e2b | e2b-desktop | e2b-interpreter)
    user=user
    image_environment=("${environment[@]/daytona/$user}")
    [ "$variant" != e2b-interpreter ] || requirements=("$here/$variant.txt")
    [ "$variant" != e2b-desktop ] || requirements=("$here"/{e2b-desktop.sh,layer.sh,desktop.txt})
    key=$(cat "$here/e2b.sh" "${requirements[@]}" <(echo "$key") | sha256sum | cut -c1-12)
    layers+=("$cache/$key.tar")
    ;;
  *) echo "usage: $0 [--update] [base|desktop|docker|e2b|e2b-desktop|e2b-interpreter][-debian13]" >&2; exit 2 ;;
esac
layout=$cache/$key.oci
image=$title:$key

# add_blob TEXT: writes it into the layout, prints its digest without "sha256:".
add_blob() {
  local digest
  digest=$(printf '%s' "$1" | sha256sum | cut -d' ' -f1)
  printf '%s' "$1" >"$new/blobs/sha256/$digest"
  echo "$digest"
}

# The layers are the tars themselves, uncompressed: the layout lies on the machine that unpacks them.
build_layout() {
  local new=$layout.partial tar layer env config manifest manifest_digest config_digest diff_ids= descriptors= account=
  rm -rf "$new" && mkdir -p "$new/blobs/sha256"
  for tar in "${layers[@]}"; do
    layer=$(sha256sum "$tar" | cut -d' ' -f1)
    ln -f "$tar" "$new/blobs/sha256/$layer" 2>/dev/null || cp "$tar" "$new/blobs/sha256/$layer"
    diff_ids+='"sha256:'$layer'",'
    descriptors+='{"mediaType":"application/vnd.oci.image.layer.v1.tar","digest":"sha256:'$layer'","size":'$(stat -c %s "$tar")'},'
  done
  env=$(printf '"%s",' "${image_environment[@]}")
  [ -z "$user" ] || account='"User":"'$user'","WorkingDir":"/home/'$user'",'
  config='{"architecture":"'$arch'","os":"linux","config":{'$account'"Env":['${env%,}'],"Labels":{"org.opencontainers.image.title":"'$title'"}},"rootfs":{"type":"layers","diff_ids":['${diff_ids%,}']}}'
  config_digest=$(add_blob "$config")
  manifest='{"schemaVersion":2,"mediaType":"application/vnd.oci.image.manifest.v1+json","config":{"mediaType":"application/vnd.oci.image.config.v1+json","digest":"sha256:'$config_digest'","size":'${#config}'},"layers":['${descriptors%,}']}'
  manifest_digest=$(add_blob "$manifest")
  printf '{"imageLayoutVersion":"1.0.0"}' >"$new/oci-layout"
  printf '%s' '{"schemaVersion":2,"manifests":[{"mediaType":"application/vnd.oci.image.manifest.v1+json","digest":"sha256:'$manifest_digest'","size":'${#manifest}',"platform":{"architecture":"'$arch'","os":"linux"},"annotations":{"org.opencontainers.image.ref.name":"'$title'"}}]}' >"$new/index.json"
  # A node runs as a user of its own and reads it.
  chmod -R u=rwX,go=rX "$new"
  find "$new" -exec sync {} +
  rm -rf "$layout" && mv "$new" "$layout"
}

build_layer() {
  local files=("${layers[@]}" "${layers[1]%.tar}.log")
  case $variant in
    e2b-desktop) "$here/e2b-desktop.sh" "${files[@]}" ;;
    e2b*) "$here/e2b.sh" "${files[@]}" "${requirements[@]}" ;;
    *) "$here/layer.sh" "$packages" "${files[@]}" ;;
  esac
}

import_into_docker() {
  local base=atoll-base$suffix:$(basename "${layers[0]}" .tar)
  docker image inspect "$base" >/dev/null 2>&1 || {
    say "importing into Docker as $base"
    docker import "${environment[@]/#/--change=ENV }" --change "LABEL org.opencontainers.image.title=atoll-base$suffix" "${layers[0]}" "$base" >/dev/null
  }
  docker image inspect "$image" >/dev/null 2>&1 || {
    say "importing into Docker as $image"
    # ADD unpacks a tar.
    printf 'FROM %s\nADD *.tar /\nLABEL org.opencontainers.image.title=%s\n' "$base" "$title" >"$cache/$key.dockerfile"
    [ -z "$user" ] || printf '%s\n' "USER $user" "WORKDIR /home/$user" "ENV ${image_environment[*]}" >>"$cache/$key.dockerfile"
    tar -C "$cache" -cf - "$key.dockerfile" "$key.tar" | docker build --quiet --tag "$image" --file "$key.dockerfile" - >/dev/null
    rm "$cache/$key.dockerfile"
  }
  docker tag "$image" "$title:latest"
}

# Makes this the image that nodes read. Existing sandboxes still need the blobs of its predecessors.
activate() {
  local blob current=$cache/$title.oci
  if [ -e "$cache/$title.hold" ]; then
    say "nodes keep their current image, because $cache/$title.hold exists"
    return
  fi
  for blob in "$current"/blobs/sha256/*; do
    [ ! -e "$blob" ] || [ -e "$layout/blobs/sha256/${blob##*/}" ] || ln "$blob" "$layout/blobs/sha256/"
  done
  sync "$layout/blobs/sha256"
  ln -sfn "$key.oci" "$current.new"
  mv -T "$current.new" "$current"
  sync "$cache"
}

[ -s "${layers[0]}" ] || "$here/rootfs.sh" "$suite" "${layers[0]}" "${layers[0]%.tar}.log"
[ $variant = base ] || [ -s "${layers[1]}" ] || build_layer
[ -e "$layout/index.json" ] || build_layout
activate
if [ "${ATOLL_BASE_DOCKER:-}" != skip ] && docker info >/dev/null 2>&1; then import_into_docker; fi
echo "$image"
