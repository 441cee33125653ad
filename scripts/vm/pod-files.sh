#!/usr/bin/env bash
# Collects the files for trials/pod.sh: a kubelet, containerd, the chart's pod and its images.
#
#   scripts/vm/pod-files.sh ATOLL DIRECTORY
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../deploy/lib.sh"
. "$root/scripts/pod-images.sh"
atoll=$1 out=$2
KUBELET=kubernetes-node=1.34.3
HELM=kubernetes-helm=4.2.0

# Prints the DaemonSet's pod as a static pod, which needs no API server but cannot mount Secrets or have an agent.
static_pod() {
  printf 'apiVersion: v1\nkind: Pod\nmetadata: { name: atoll }\n'
  helm template atoll "$root/deploy/helm/atoll" --show-only templates/daemonset.yaml \
    --set agent.enabled=false,founder=sandboxes,image.tag=test,resources.limits.memory=768Mi |
    sed -n '/^    spec:/,$ { s/^    //; s/secret: {[^}]*}/emptyDir: {}/; p }'
}

install_packages busybox-static containerd jq runc
provide kubelet $KUBELET || die "this test needs a kubelet"
provide helm $HELM || die "this test needs helm"
rm -rf "$out"
for program in kubelet containerd containerd-shim-runc-v2 ctr runc; do
  install -D "$(command -v $program)" "$out/bin/$program"
done
make_pause_image "$out/pause.oci"
make_node_image "$out/atoll.oci" test "$atoll" "$root/deploy"
static_pod >"$out/pod.yaml"
