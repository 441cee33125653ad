# Runs the Helm chart's pod on a kubelet and containerd, with cgroup v2 and the systemd driver.
# shellcheck shell=bash disable=SC2154
files=/srv/atoll/released
machine=10.0.2.15
export CONTAINERD_NAMESPACE=k8s.io
trap '[ $? = 0 ] || { journalctl --no-pager -o cat -n 15 -u kubelet -u containerd; tail -n 40 /var/log/pods/*/node/*; }' EXIT

# The pod fills the cache itself, and cannot follow the link that guest.sh creates.
rm /var/cache/atoll/base
ln -s $files/bin/* /usr/local/bin/
mkdir -p /etc/containerd /etc/kubernetes/manifests
cat >/etc/containerd/config.toml <<'TOML'
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:test"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
SystemdCgroup = true
TOML
cat >/etc/kubernetes/kubelet.yaml <<'YAML'
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: systemd
staticPodPath: /etc/kubernetes/manifests
runtimeRequestTimeout: 10m
resolvConf: ""
enableServer: false
address: 127.0.0.1
readOnlyPort: 10255
authentication: { webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
YAML
modprobe overlay
systemd-run --quiet --unit containerd -p Type=notify -p TimeoutStartSec=600 -p Delegate=yes -p LimitNOFILE=1048576 containerd
for image in pause atoll; do tar -C $files/$image.oci -c oci-layout index.json blobs | ctr images import - >/dev/null; done
note "images imported"

pod_status() { curl -s http://127.0.0.1:10255/pods | jq -r ".items[0].status.containerStatuses[0] | $1"; }
cp $files/pod.yaml /etc/kubernetes/manifests/
systemd-run --quiet --unit kubelet kubelet --config /etc/kubernetes/kubelet.yaml --node-ip $machine
until_prints 900 true pod_status '.ready or .restartCount > 0'
[ "$(pod_status .restartCount)" = 0 ] || fail "the container crashed"
note "the pod is ready"

find_container() {
  container=$(pod_status '.containerID | ltrimstr("containerd://")')
  cgroup=$(find /sys/fs/cgroup/kubepods.slice -name "cri-containerd-$container.scope")
  # In emulation, the kubelet's polling takes so much CPU that sandboxes would miss their start deadline.
  systemctl kill --signal STOP kubelet
}
find_container
cp /var/lib/atoll.runner/first-key /root/key
until_prints 120 200 curl -s --cacert /var/lib/atoll/ca.pem -o /dev/null -w '%{http_code}' https://$machine:9101/api/health/ready
if curl -s -o /dev/null http://$machine:9100/api/health; then fail "plain HTTP is served by default"; fi
note "only HTTPS is served"

# The checks below concern the host's AppArmor and OOM killer.
ask --fail -X PUT "$api/api/cluster/isolation" -d '{"isolation": "shared-kernel"}'

id=$(create)
[ "$(find /sys/fs/cgroup -name 'atoll-*' -printf '%h\n')" = "$cgroup" ] || fail "the sandboxes' cgroups are outside the pod"
runner=$(pgrep --oldest --full '^atoll runner')
[ "$(cat "/proc/$runner/oom_score_adj")" = -997 ] || fail "the runner is not protected from the OOM killer"
until_prints 0 'atoll-sandbox (enforce)' run "$id" 'cat /proc/self/attr/current'
note "a sandbox runs in the pod's cgroup, under its AppArmor profile"

survives_oom_kill() {
  # This exceeds the pod's limit, but not the sandbox's.
  run "$id" 'busybox dd if=/dev/zero of=/dev/null bs=900M count=1' || true
  until_prints 120 1 grep -c '^oom_kill [1-9]' "$cgroup/memory.events"
  until_prints 120 up run "$id" 'echo up'
  kill -0 "$runner" || fail "the OOM kill terminated the runner"
}
survives_oom_kill
note "the node and the sandbox survive an OOM kill at the pod's limit"

# Like `kubectl exec`, this adds a process after the runner has enabled controllers in the container's cgroup.
until_prints 120 up ctr tasks exec --exec-id test "$container" echo up
note "exec works"

# An OCI runtime may turn this request into OOMPolicy=kill, which the container cannot undo.
requested_group_kill() { ctr containers info "$container" | jq -r '.Spec.linux.resources.unified["memory.oom.group"] // "0"'; }
until_prints 0 1 requested_group_kill
ask -X DELETE "$api/api/sandbox/$id" >/dev/null
echo 'singleProcessOOMKill: true' >>/etc/kubernetes/kubelet.yaml
systemctl restart kubelet
kill "$runner"
until_prints 900 true pod_status '.ready and .restartCount > 0'
find_container
until_prints 0 0 requested_group_kill
[ "$(systemctl show --value --property OOMPolicy "${cgroup##*/}")" != kill ] || fail "the container has OOMPolicy=kill"
until_prints 120 200 curl -s -o /dev/null -w '%{http_code}' "$api/api/health/ready"
id=$(create)
runner=$(pgrep --oldest --full '^atoll runner')
survives_oom_kill
note "with singleProcessOOMKill, the kubelet requests no group kill"
