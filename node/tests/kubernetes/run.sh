#!/usr/bin/env bash
# Installs Kubernetes, builds images of ATOLL_BINARY and of the previous release, and runs the tests of this directory.
# The arguments are those of Python's unittest. The logs stay in target/test-logs/kubernetes.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../../deploy/lib.sh"
. "$root/scripts/machines.sh"
. "$root/scripts/pod-images.sh"
. "$root/scripts/suites.sh"
KUBERNETES=1.34.3

chart_version() { sed -n 's/^version: //p' "$1/helm/atoll/Chart.yaml"; }

install_programs() {
  install_packages busybox-static containerd curl debootstrap iproute2 iptables jq openssh-client openssl runc xz-utils
  # kubectl-convert selects this version of kubectl even if the host has another.
  if ! { provide kube-apiserver kubernetes-server=$KUBERNETES && provide kubectl-convert kubernetes-client=$KUBERNETES &&
    provide helm kubernetes-helm=4.2.0 && provide etcd etcd=3.4.16 && provide coredns coredns=1.8.4; }; then
    count_skipped "the Helm chart on Kubernetes" "Kubernetes needs micromamba"
    exit
  fi
}

make_images() {
  local released deploy=$directory/previous
  make_pause_image "$directory/pause.oci"
  make_node_image "$directory/current.oci" "$(chart_version "$root/deploy")" "$ATOLL_BINARY" "$root/deploy"
  released=$("$root/scripts/released.sh" "${RELEASES[-1]}")
  mkdir "$deploy"
  git -C "$root" archive "${RELEASES[-1]}:deploy" | tar -x -C "$deploy"
  make_node_image "$deploy.oci" "$(chart_version "$deploy")" "$released/target/release/atoll" "$deploy"
}

prepare_machines kubernetes
install_programs
make_images
export ATOLL_KUBERNETES_LOGS=$CARGO_TARGET_DIR/test-logs/kubernetes ATOLL_TEST_TIMEOUT_S=${ATOLL_TEST_TIMEOUT_S:-1800}
rm -rf "$ATOLL_KUBERNETES_LOGS"
mkdir -p "$ATOLL_KUBERNETES_LOGS"
run_on_machines kubernetes "$@"
