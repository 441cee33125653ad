#!/usr/bin/env bash
# Boots a Kubernetes machine with containerd, a kubelet and kube-proxy. Killing this process powers the machine off.
#
#   machine.sh NAME ADDRESS DIRECTORY IMAGE…
#
# DIRECTORY has the machine's disk and configuration. The machine sees the host's files read-only, and none of its
# processes, mounts, disks or cgroups. It cannot change kernel settings other than those of its own network.
set -euo pipefail
name=$1 address=$2 directory=$3
# A kubelet writes these unless they have these values, so the machine gets copies.
KERNEL_SETTINGS=(vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000)

enter_namespaces() {
  local parent group
  for parent in $ATOLL_KUBERNETES_CGROUPS; do
    # Each boot has its own cgroup.
    for group in "$parent" "$parent/$name.$$"; do
      mkdir -p "$group"
      [ ! -e "$group/cpuset.cpus" ] || cp "$group"/../cpuset.{cpus,mems} "$group/"
    done
    echo $$ >"$group/cgroup.procs"
  done
  exec unshare --net --mount --pid --uts --ipc --cgroup --kill-child "$0" "$@"
}

mount_kernel_interfaces() {
  local setting controllers
  mount -t proc proc proc
  mount --bind -o ro proc/sys proc/sys
  mkdir run/proc && mount -t proc proc run/proc
  mount --bind run/proc/sys/net proc/sys/net
  umount run/proc
  for setting in "${KERNEL_SETTINGS[@]}"; do
    echo "${setting#*=}" >run/setting
    mount --bind run/setting "proc/sys/${setting%=*}"
    rm run/setting
  done
  mount -t sysfs -o ro sysfs sys
  mount -t tmpfs tmpfs sys/fs/cgroup
  # In a cgroup namespace, the root of each mount is the machine's own cgroup.
  while IFS=: read -r _ controllers _; do
    [ -n "$controllers" ] || continue
    mkdir "sys/fs/cgroup/${controllers#name=}"
    mount -t cgroup -o "${controllers/#name=/none,name=}" cgroup "sys/fs/cgroup/${controllers#name=}"
  done <proc/self/cgroup
}

create_devices() {
  mount -t tmpfs -o mode=755 tmpfs dev
  cp -a /dev/{null,zero,full,random,urandom,tty,loop-control,fuse,net,fd,stdin,stdout,stderr} dev/
  # The kubelet reads the kernel's log.
  cp -a /dev/null dev/kmsg
  python3 -c 'import os, stat
for minor in range(1024): os.mknod(f"dev/loop{minor}", stat.S_IFBLK | 0o600, os.makedev(7, minor))'
  mkdir dev/pts dev/shm
  mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
  ln -s pts/ptmx dev/ptmx
}

change_root() {
  local path cache
  cache=$(dirname "$(command -v kubelet)")
  mkdir -p "$directory/root"
  mount --bind -o ro / "$directory/root"
  cd "$directory/root"
  for path in run tmp; do mount -t tmpfs tmpfs $path; done
  mkdir -p "$directory"/disk/{lib,cache,log,tmp} run/bin run/machine run/images
  ln -sfn /run "$directory/disk/run"
  mount --bind "$directory/disk" var
  mkdir -p "$ATOLL_KUBERNETES_LOGS/$name" && mount --bind "$ATOLL_KUBERNETES_LOGS/$name" var/log
  mount --bind -o ro "$cache" run/bin
  mount --bind -o ro "$directory/config" run/machine
  mount --bind -o ro "$ATOLL_KUBERNETES_WORK" run/images
  mount --bind -o ro /etc/resolv.conf etc/resolv.conf
  mount_kernel_interfaces
  create_devices
  pivot_root . mnt
  cd /
  umount --lazy /mnt
  mount --make-rshared /
  PATH=/run/bin:/usr/sbin:/usr/bin:/sbin:/bin
}

connect() {
  hostname "$name"
  # machines.py adds the device.
  echo booted
  read -r _
  ip link set lo up
  ip address add "$address/24" dev eth0
  ip link set eth0 up
  ip route add default via 192.0.2.254
}

[ $$ = 1 ] || enter_namespaces "$@"
change_root
connect
exec >>/var/log/console.log 2>&1
containerd --config /run/machine/containerd.toml >>/var/log/containerd.log 2>&1 &
for image in "${@:4}"; do
  tar -C "/run/images/$image.oci" -c oci-layout index.json blobs | ctr --connect-timeout 120s --namespace k8s.io images import -
done
kube-proxy --config /run/machine/kube-proxy.json >>/var/log/kube-proxy.log 2>&1 &
kubelet --config /run/machine/kubelet.json --kubeconfig /run/machine/kubelet.kubeconfig --node-ip "$address" \
  >>/var/log/kubelet.log 2>&1 &
wait
