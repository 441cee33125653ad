#!/bin/busybox sh
# The first process of the machine that arm64.sh boots: a node, a snapshot of BusyBox, and a sandbox's life. The machine ends with it.
# shellcheck shell=dash
# shellcheck disable=SC2016  # commands are for the sandbox to expand
set -eu
/bin/busybox mkdir /busybox && /bin/busybox --install -s /busybox
export PATH=/usr/sbin:/usr/bin:/busybox HOME=/root TERM=dumb
trap 'poweroff -f' EXIT
note() { echo "   [$(cut -d. -f1 /proc/uptime) s up] $*"; }
fail() {
  echo "FAILED: $*"
  tail -n 30 /root/dev.log /root/dev/n1/node.log /root/dev/n1.runner/runner.log
  exit 1
}
# prints EXPECTED COMMAND: in the sandbox.
prints() {
  got=$(atoll sandbox exec first "$2" 2>&1) || true
  [ "$got" = "$1" ] || fail "$2 printed: $got; expected: $1"
  note "$2: $got"
}

set_up_machine() {
  mount -t proc proc /proc
  mount -t sysfs sys /sys
  mount -t cgroup2 cgroup /sys/fs/cgroup
  mount -t devtmpfs dev /dev
  mkdir -p /dev/pts /dev/shm && mount -t devpts pts /dev/pts
  chmod 1777 /tmp && chmod 0711 /root
  ip link set lo up
  # Loaded on demand, in emulation, they take longer than the runner waits for nft.
  /sbin/modprobe --all loop overlay bridge veth nf_tables nft_chain_nat nft_masq nft_nat nft_ct nft_reject_inet nft_fib_inet nft_limit nft_compat
  # The package's installation script, which creates the node's user, does not run here.
  printf 'root:x:0:0::/root:/bin/sh\natoll:x:999:999::/nonexistent:/bin/false\n' >/etc/passwd
  echo '127.0.0.1 localhost' >/etc/hosts
  : >/etc/resolv.conf
}

# blob FILE MEDIA-TYPE: moves it into the layout, and prints what a descriptor says of it.
blob() {
  digest=$(sha256sum "$1" | cut -d' ' -f1)
  printf '"mediaType":"application/vnd.oci.image.%s","digest":"sha256:%s","size":%s' "$2" "$digest" "$(stat -c %s "$1")"
  mv "$1" "$layout/blobs/sha256/$digest"
}
make_snapshot() {
  layout=/var/cache/atoll/base/atoll-base.oci
  mkdir -p $layout/blobs/sha256 /tmp/image/bin /tmp/image/etc /tmp/image/tmp /tmp/image/home/daytona
  cd /tmp
  cp /bin/busybox image/bin/
  chroot image /bin/busybox --install -s /bin
  printf 'root:x:0:0::/root:/bin/sh\ndaytona:x:1000:1000::/home/daytona:/bin/sh\n' >image/etc/passwd
  printf 'root:x:0:\ndaytona:x:1000:\n' >image/etc/group
  chown 1000:1000 image/home/daytona && chmod 1777 image/tmp
  tar -C image -cf layer .
  printf '{"architecture":"arm64","os":"linux","config":{},"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' "$(sha256sum layer | cut -d' ' -f1)" >config
  printf '{"schemaVersion":2,"config":{%s},"layers":[{%s}]}' "$(blob config config.v1+json)" "$(blob layer layer.v1.tar)" >manifest
  printf '{"schemaVersion":2,"manifests":[{%s,"annotations":{"org.opencontainers.image.ref.name":"atoll-base"}}]}' "$(blob manifest manifest.v1+json)" >$layout/index.json
  echo '{"imageLayoutVersion":"1.0.0"}' >$layout/oci-layout
}

set_up_machine
make_snapshot
note "$(uname -srm), $(atoll --version)"
atoll doctor || fail "atoll doctor reported a problem"
# On a busy host, the emulated gVisor misses the node's deadlines, so it is tested alone and then removed.
kernel=$(/usr/lib/atoll/gvisor/runsc --network=none --ignore-cgroups --host-settings=ignore 'do' /bin/busybox dmesg 2>&1) || true
echo "$kernel" | grep -q 'Starting gVisor' || fail "gVisor does not run a command: $kernel"
note "gVisor runs a command"
rm -r /usr/lib/atoll/gvisor
atoll dev --runtime embedded --data-dir /root/dev --ready-file /root/ready.json >/root/dev.log 2>&1 &
dev=$!
until [ -s /root/ready.json ]; do
  kill -0 $dev || fail "atoll dev exited"
  sleep 1
done
note "the node is ready"
atoll sandbox create --name first || fail "no sandbox"
prints 'aarch64 daytona' 'echo "$(uname -m)" "$(whoami)"'
# The filter of system calls is in force, by this processor's numbers: it refuses one, and allows renameat, which `libc` does not name here.
prints 2 'grep Seccomp: /proc/self/status | cut -f2'
prints 'Operation not permitted' 'unshare -U true 2>&1 | sed "s/.*: //"'
prints kept 'echo kept >note && mv note moved && cat moved'
atoll sandbox stop first || fail "cannot stop the sandbox"
atoll sandbox start first || fail "cannot restart the sandbox"
prints kept 'cat moved'
atoll sandbox delete first || fail "cannot delete the sandbox"
kill $dev
wait $dev || fail "atoll dev did not exit cleanly"
echo "TRIAL COMPLETE"
