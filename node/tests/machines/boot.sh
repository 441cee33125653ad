#!/usr/bin/env bash
# Does the work of a machine's initramfs, as PID 1 of the namespaces that machine.py creates.
#
#   boot.sh NAME ROOT [ro|rw SOURCE TARGET]… -- INIT…
#
# systemd-nspawn would mount the cgroup v1 controllers read-only, so the machine could not run sandboxes.
# The machine sees ROOT and the listed bind mounts, and none of the host's processes or cgroups. It cannot change kernel
# settings other than those of its own network.
set -euo pipefail
[ $$ = 1 ] || { echo "boot.sh must be PID 1; start machines with machine.py" >&2 && exit 2; }

mount_kernel_interfaces() {
  mount -t proc proc proc
  mount --bind -o ro proc/sys proc/sys
  # A user namespace may mount /proc only if another /proc is fully visible.
  mkdir run/proc && mount -t proc proc run/proc
  mount --bind run/proc/sys/net proc/sys/net
  cat proc/sys/kernel/random/uuid >run/boot_id
  mount --bind -o ro run/boot_id proc/sys/kernel/random/boot_id
  # systemd's sandboxing gives this service a new /proc, which would have the host's boot ID.
  mkdir -p run/systemd/system/atoll-node.service.d
  printf '[Service]\nBindReadOnlyPaths=/run/boot_id:/proc/sys/kernel/random/boot_id\n' \
    >run/systemd/system/atoll-node.service.d/boot-id.conf
  mount -t sysfs -o ro sysfs sys
}

# In a cgroup namespace, the root of each mount is the machine's own cgroup.
mount_cgroups() {
  local controllers
  if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    mount -t cgroup2 cgroup2 sys/fs/cgroup
    # A cgroup with processes cannot enable controllers for its children.
    mkdir sys/fs/cgroup/init.scope
    echo $$ >sys/fs/cgroup/init.scope/cgroup.procs
    return
  fi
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
  mkdir dev/pts
  mkdir -m 1777 dev/shm
  mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
  ln -s pts/ptmx dev/ptmx
}

umask 022
hostname "$1"
cd "$2"
shift 2
mount -t tmpfs -o mode=755 tmpfs run
mount_kernel_interfaces
mount_cgroups
create_devices
while [ "$1" != -- ]; do
  if [ -d "$2" ]; then mkdir -p ".$3"; elif [ ! -e ".$3" ]; then install -D /dev/null ".$3"; fi
  mount --bind -o "$1" "$2" ".$3"
  shift 3
done
mkdir run/old-root
pivot_root . run/old-root
cd /
PATH=/usr/sbin:/usr/bin
umount --lazy /run/old-root
mount --make-rshared /
# machine.py adds the network device.
echo booted
read -r _
exec env -i container=other "${@:2}" </dev/null &>>/var/log/console.log
