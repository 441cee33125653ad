#!/usr/bin/env bash
# init.sh ADDRESS IMAGE…: PID 1 of a Kubernetes machine. Runs containerd, a kubelet and kube-proxy.
set -euo pipefail
export PATH=/run/bin:/usr/sbin:/usr/bin:/sbin:/bin
containerd --config /run/machine/containerd.toml >>/var/log/containerd.log 2>&1 &
for image in "${@:2}"; do
  tar -C "/run/images/$image.oci" -c oci-layout index.json blobs | ctr --connect-timeout 120s --namespace k8s.io images import -
done
kube-proxy --config /run/machine/kube-proxy.json >>/var/log/kube-proxy.log 2>&1 &
kubelet --config /run/machine/kubelet.json --kubeconfig /run/machine/kubelet.kubeconfig --node-ip "$1" \
  >>/var/log/kubelet.log 2>&1 &
wait
