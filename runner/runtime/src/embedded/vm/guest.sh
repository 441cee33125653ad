# The guest's init. The initramfs has mounted the host's share, and sources this file.
#
# The daemon is PID 1 of a nested PID namespace, in a cgroup with the sandbox's limits. This process stays outside,
# so that it can still report an OOM kill of the daemon.
# shellcheck shell=dash disable=SC2154  # settings.sh sets the variables.
set -eu
# shellcheck source=/dev/null
. /share/boot/settings.sh
SCRIPT=/share/boot/guest.sh
ROOT=/sandbox
CGROUP=/sys/fs/cgroup/sandbox
CACHE_BYTES_MIN=$((32 << 20))

# Writes reach the host at once, except through mapped files and loop devices. A needless sync would flush the host's disk.
flush() {
  echo 1 >/proc/sys/vm/stat_refresh
  # FUSE counts the pages that are on their way to the host as WritebackTmp.
  if grep -qE '^(Dirty|Writeback|WritebackTmp): +[1-9]' /proc/meminfo; then sync; fi
}

# Responds to the runner. Each request is a line with an operation and a token, which the response repeats.
serve_control() {
  local operation token
  set +e
  stty raw -echo
  while read -r operation token; do
    case $operation in
      flush) flush ;;
      stop) read -r launcher </launcher.pid && xargs kill -TERM <"/proc/$launcher/task/$launcher/children" ;;
    esac
    echo "$token"
  done
}

# Runs the OOM killer once the sandbox has almost no room for the page cache. The kernel would instead keep evicting
# and rereading the programs' code, which stalls the whole sandbox for minutes.
prevent_thrashing() {
  local used name bytes
  read -r used <$CGROUP/memory.current
  [ "$used" -gt $((memory_bytes - CACHE_BYTES_MIN)) ] || return 0
  while read -r name bytes; do
    case $name in active_file | inactive_file | slab_reclaimable) used=$((used - bytes)) ;; esac
  done <$CGROUP/memory.stat
  [ "$used" -le $((memory_bytes - CACHE_BYTES_MIN)) ] || echo f >/proc/sysrq-trigger
}

# Evicts unused inodes before virtiofsd runs out of descriptors for them. The kernel does that only when it needs
# memory. vmm.sh passes the limit on the kernel's command line.
limit_cached_inodes() {
  local count
  read -r count _ </sys/kernel/slab/fuse_inode/objects
  [ "$count" -le "$cached_inodes_max" ] || echo 2 >/proc/sys/vm/drop_caches
}

monitor_caches() {
  set +e
  while sleep 1; do
    prevent_thrashing
    limit_cached_inodes
  done
}

boot() {
  echo -1000 >/proc/self/oom_score_adj
  mount -t devtmpfs devtmpfs /dev
  mkdir /sys /uncached $ROOT
  mount -t sysfs sysfs /sys
  mount -t cgroup2 cgroup2 /sys/fs/cgroup
  modprobe -a virtio_net virtio_balloon virtio-rng
  [ "$has_docker" = false ] || modprobe -a virtio_blk overlay br_netfilter
  hostname "$hostname"

  ip link set lo up
  ip address add "$relay_sandbox/32" dev lo scope host
  ip address add "$address/32" dev eth0
  echo 1 >/proc/sys/net/ipv6/conf/eth0/disable_ipv6
  ip link set eth0 arp off up
  ip route add default via "$gateway" dev eth0 onlink
  echo 0 >/proc/sys/net/ipv4/ip_unprivileged_port_start
  echo '0 65535' >/proc/sys/net/ipv4/ping_group_range
  # The guest's RAM is only a little larger than the sandbox's limit, so the default heuristic would reject large
  # reservations that the other levels accept.
  echo 1 >/proc/sys/vm/overcommit_memory
  # This limits the duration of a flush.
  echo $((64 << 20)) >/proc/sys/vm/dirty_bytes

  mkdir /dev/pts /dev/shm /dev/mqueue /dev/net
  ln -s /proc/self/fd /dev/fd
  ln -s fd/0 /dev/stdin && ln -s fd/1 /dev/stdout && ln -s fd/2 /dev/stderr
  # The kernel loads these drivers when their devices are first opened.
  mknod -m 600 /dev/loop-control c 10 237
  mknod -m 666 /dev/net/tun c 10 200
  chmod 666 /dev/fuse

  echo '+cpu +cpuset +io +memory +pids' >/sys/fs/cgroup/cgroup.subtree_control
  mkdir -p $CGROUP/init
  echo "$memory_bytes" >$CGROUP/memory.max
  echo "$pids_max" >$CGROUP/pids.max

  monitor_caches &
  serve_control <>/dev/hvc0 >&0 &
  local status=0
  nc "$relay_runner" "$hello_port" -e /bin/busybox sh $SCRIPT launch || status=$?
  sync
  if [ $status != 0 ] && dmesg | grep -q 'Killed process .*(atoll-daemon)'; then echo 'atoll-vm: out of memory'; fi
  echo "atoll-vm: exit $status"
}

# Creates the daemon's namespaces. Standard input is the connection to the host.
launch() {
  exec 3<&0 4<&0 </dev/null >/dev/null
  echo $$ >/launcher.pid
  exec unshare --mount --pid -f sh $SCRIPT join_cgroup
}

join_cgroup() {
  echo $$ >$CGROUP/cgroup.procs
  exec /usr/bin/unshare --cgroup /bin/busybox sh $SCRIPT enter_root
}

# Other sandboxes change volumes and buckets too, so the guest must not cache them.
mount_volumes() {
  local path
  [ $# = 0 ] || mount -t virtiofs uncached /uncached
  for path; do mount -o bind,nosuid,nodev "/uncached/root$path" "$ROOT$path"; done
}

enter_root() {
  # A cgroup with processes cannot delegate its controllers, as Docker and systemd need.
  echo $$ >$CGROUP/init/cgroup.procs
  mount -o bind /share/root $ROOT
  mount -t proc proc $ROOT/proc
  mount -t sysfs sysfs $ROOT/sys
  mount -t cgroup2 cgroup2 $ROOT/sys/fs/cgroup
  mount -o bind /dev $ROOT/dev
  mount -t devpts -o gid=5,mode=620,ptmxmode=666 devpts $ROOT/dev/pts
  mount -t tmpfs -o "mode=1777,nosuid,nodev,size=$shared_memory_bytes" shm $ROOT/dev/shm
  mount -t mqueue mqueue $ROOT/dev/mqueue
  with_volumes mount_volumes
  ulimit -n "$open_files_max" && ulimit -S -n "$open_files" && ulimit -c 0
  cd $ROOT && mount -o move . /
  # The remaining paths may have symbolic links, so they are resolved in the new root. Busybox runs its own commands
  # there, and none of the image's.
  # shellcheck disable=SC2016  # The inner shell expands these variables.
  with_command exec chroot . sh -ec '
    [ "$1" = false ] || { mkdir -p /var/lib/docker && mount -t ext4 -o discard,noinit_itable /dev/vda /var/lib/docker; }
    cd "$2" 2>/dev/null || true
    if [ "$3" = true ]; then shift 3 && exec setpriv --nnp env -i -- "$@"; fi
    shift 3 && exec env -i -- "$@"' sh "$has_docker" "$work_dir" "$no_new_privileges"
}

case ${1:-boot} in
  boot)
    # The kernel would panic if this process exited.
    trap 'reboot -f' EXIT
    boot
    ;;
  *) "$1" ;;
esac
