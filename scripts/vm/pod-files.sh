#!/usr/bin/env bash
# Collects the files for trials/pod.sh: a kubelet, containerd, the chart's pod and its images.
#
#   scripts/vm/pod-files.sh ATOLL DIRECTORY
#
# The node's image has the base system and the entry point of the released image. Unpacking is slow in emulation, so
# it omits large unused files, and its default snapshot is BusyBox.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../deploy/lib.sh"
atoll=$1 out=$2
KUBELET=kubernetes-node=1.34.3
HELM=kubernetes-helm=4.2.0
ENTRY_POINT=/usr/share/atoll/deploy/container/start.sh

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

make_images() {
  local busybox=$staging/busybox node=$staging/node system
  install -D /bin/busybox "$busybox/bin/busybox"
  ln -s busybox "$busybox/bin/sh"
  install -D -m 644 /dev/stdin "$busybox/etc/passwd" <<<"daytona:x:1000:1000::/:/bin/sh"
  make_image "$busybox" "$out/pause.oci" pause:test /bin/busybox sleep 86400

  system=$(small_system "$(sed -n 's/^PACKAGES=//p' "$root/deploy/container/image.sh")")
  mkdir -p "$node/etc/atoll"
  tar -C "$node" --numeric-owner -xf "$system" --exclude={rclone,doc,gconv,perl-base,zoneinfo}
  useradd --prefix "$node" --system --user-group atoll
  install --strip "$atoll" "$node/usr/bin/atoll"
  install -D "$root/deploy/container/start.sh" "$node$ENTRY_POINT"
  install -D "$root/deploy/package/activate" "$node/usr/lib/atoll-base/activate"
  make_image "$busybox" "$node/usr/lib/atoll-base/image.oci" atoll-base:latest /bin/sh
  make_image "$node" "$out/atoll.oci" atoll:test $ENTRY_POINT
}

# Prints the DaemonSet's pod as a static pod, which needs no API server but cannot mount Secrets.
static_pod() {
  printf 'apiVersion: v1\nkind: Pod\nmetadata: { name: atoll }\n'
  helm template atoll "$root/deploy/helm/atoll" --show-only templates/daemonset.yaml \
    --set founder=sandboxes,image.tag=test,httpsOnly=true,resources.limits.memory=768Mi |
    sed -n '/^    spec:/,$ { s/^    //; s/secret: {[^}]*}/emptyDir: {}/; p }'
}

install_packages busybox-static containerd jq runc
provide kubelet $KUBELET || die "this test needs a kubelet"
provide helm $HELM || die "this test needs helm"
staging=$(mktemp -d)
trap 'rm -rf "$staging"' EXIT
rm -rf "$out"
for program in kubelet containerd containerd-shim-runc-v2 ctr runc; do
  install -D "$(command -v $program)" "$out/bin/$program"
done
make_images
static_pod >"$out/pod.yaml"
