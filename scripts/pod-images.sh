# Builds container images for the tests of the Helm chart. Sourced after deploy/lib.sh.
#
# A node's image has the base system and the scripts of the released image. Every test machine unpacks it, so it omits
# large unused files, and its default snapshot is BusyBox.
# shellcheck shell=bash

# add_blob LAYOUT TYPE: stores standard input, and prints its descriptor.
add_blob() {
  local digest
  digest=$(tee "$1/new" | sha256sum | cut -d' ' -f1)
  jq -n --arg mediaType "application/vnd.oci.image.$2" --arg digest "sha256:$digest" \
    --argjson size "$(stat -c %s "$1/new")" '$ARGS.named'
  mv "$1/new" "$1/blobs/sha256/$digest"
}

# make_image ROOTFS LAYOUT NAME COMMAND…
make_image() {
  local layout=$2 layer config
  mkdir -p "$layout/blobs/sha256"
  layer=$(tar -C "$1" --numeric-owner -c . | add_blob "$layout" layer.v1.tar)
  config=$(jq '{architecture: "amd64", os: "linux", rootfs: {type: "layers", diff_ids: [.digest]},
    config: {Env: ["PATH=/usr/sbin:/usr/bin:/sbin:/bin"], Cmd: $ARGS.positional}}' --args "${@:4}" <<<"$layer" |
    add_blob "$layout" config.v1+json)
  jq --argjson config "$config" '{schemaVersion: 2, $config, layers: [.]}' <<<"$layer" | add_blob "$layout" manifest.v1+json |
    jq --arg name "docker.io/library/$3" '{schemaVersion: 2, manifests: [.annotations["io.containerd.image.name"] = $name]}' \
      >"$layout/index.json"
  echo '{"imageLayoutVersion": "1.0.0"}' >"$layout/oci-layout"
}

make_busybox_rootfs() {
  local applet
  install -D /bin/busybox "$1/bin/busybox"
  for applet in $(/bin/busybox --list | grep -vx busybox); do ln -s busybox "$1/bin/$applet"; done
  install -D -m 644 /dev/stdin "$1/etc/passwd" <<<"daytona:x:1000:1000::/home/daytona:/bin/sh"
  install -d -o 1000 -g 1000 "$1/home/daytona"
  install -d -m 1777 "$1/tmp"
}

# make_pause_image LAYOUT: the image pause:test, which holds a pod's namespaces.
make_pause_image() {
  make_busybox_rootfs "$1.rootfs"
  make_image "$1.rootfs" "$1" pause:test /bin/sleep 86400
  rm -r "$1.rootfs"
}

# make_node_image LAYOUT TAG ATOLL DEPLOY_DIRECTORY
make_node_image() {
  local node=$1.rootfs scripts=/usr/share/atoll/deploy/container system gvisor
  system=$(small_system "$(sed -n 's/^PACKAGES=//p' "${root:?}/deploy/container/image.sh")")
  mkdir -p "$node/etc/atoll" "$node$scripts"
  tar -C "$node" --numeric-owner -xf "$system" --exclude={rclone,doc,gconv,perl-base,zoneinfo}
  useradd --prefix "$node" --system --user-group atoll
  install --strip "$3" "$node/usr/bin/atoll"
  gvisor=$("$root/deploy/gvisor.sh" --cached)
  mkdir -p "$node/usr/lib/atoll" && cp -r "$gvisor" "$node/usr/lib/atoll/gvisor"
  cp -r "$4/container/." "$node$scripts"
  install -D "$4/package/activate" "$node/usr/lib/atoll-base/activate"
  make_busybox_rootfs "$1.snapshot"
  make_image "$1.snapshot" "$node/usr/lib/atoll-base/image.oci" atoll-base:latest /bin/sh
  make_image "$node" "$1" "atoll:$2" $scripts/start.sh
  rm -r "$node" "$1.snapshot"
}
