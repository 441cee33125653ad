#!/usr/bin/env bash
# Boots a Debian root file system with systemd as PID 1. Killing this process powers the machine off.
#
#   machine.sh NAME MOUNT_POINT
#
# systemd-nspawn would mount the cgroup v1 controllers read-only, so the machine could not run sandboxes.
# The machine sees the release in /srv/release, and none of the host's other files, processes or cgroups. It cannot
# change kernel settings other than those of its own network.
set -euo pipefail
name=$1 machine_root=$2

enter_namespaces() {
  local parent group
  for parent in $ATOLL_INSTALL_CGROUPS; do
    for group in "$parent" "$parent/$name"; do
      mkdir -p "$group"
      [ ! -e "$group/cpuset.cpus" ] || cp "$group"/../cpuset.{cpus,mems} "$group/"
    done
    echo $$ >"$group/cgroup.procs"
  done
  exec unshare --net --mount --pid --uts --ipc --cgroup --kill-child "$0" "$@"
}

mount_kernel_interfaces() {
  local controllers
  mount -t proc proc proc
  mount --bind -o ro proc/sys proc/sys
  # A user namespace may mount /proc only if another /proc is fully visible.
  mkdir run/proc && mount -t proc proc run/proc
  mount --bind run/proc/sys/net proc/sys/net
  mount -t sysfs -o ro sysfs sys
  mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
  while IFS=: read -r _ controllers _; do
    [ -n "$controllers" ] || continue
    mkdir "sys/fs/cgroup/${controllers#name=}"
    mount -t cgroup -o "${controllers/#name=/none,name=}" cgroup "sys/fs/cgroup/${controllers#name=}"
  done <proc/self/cgroup
}

create_devices() {
  mount -t tmpfs -o mode=755 tmpfs dev
  cp -a /dev/{null,zero,full,random,urandom,tty,loop-control,net,fd,stdin,stdout,stderr} dev/
  [ ! -c /dev/fuse ] || cp -a /dev/fuse dev/
  python3 -c 'import os, stat
for minor in range(1024): os.mknod(f"dev/loop{minor}", stat.S_IFBLK | 0o600, os.makedev(7, minor))'
  mkdir dev/pts dev/shm
  mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
  ln -s pts/ptmx dev/ptmx
}

[ $$ = 1 ] || enter_namespaces "$@"
cd "$machine_root"
echo "$name" >etc/hostname
mount -t tmpfs -o mode=755 tmpfs run
mkdir srv/release && mount --bind -o ro "$ATOLL_INSTALL_RELEASE" srv/release
mount_kernel_interfaces
create_devices
pivot_root . mnt
cd /
umount --lazy /mnt
mount --make-rshared /
# machines.py adds the network device.
echo booted
read -r _
# systemd 257 starts on cgroup v1 only with these arguments.
exec env -i container=other /usr/bin/setpriv --bounding-set -sys_module,-sys_time,-sys_boot,-sys_rawio \
  /lib/systemd/systemd systemd.unified_cgroup_hierarchy=0 systemd.legacy_systemd_cgroup_controller=1 \
  SYSTEMD_CGROUP_ENABLE_LEGACY_FORCE=1 --unit=basic.target
