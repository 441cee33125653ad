# The sandbox's first process on the host. It runs virtiofsd and QEMU, and exits when the guest does. It has the
# capabilities and the seccomp filter of a sandbox on the shared kernel.
#
# Descriptor 3 has the daemon's configuration, and 4 is the socket for its hello.
# shellcheck shell=dash disable=SC2154,SC3003,SC3045  # settings.sh sets the variables, and the shell is busybox.
set -eu
# shellcheck source=/dev/null
. /share/boot/settings.sh
# The runner's log has a fixed size, and would drop the reason for a failure once it is full.
LOG_LINES_MAX=100
LINE_BYTES_MAX=500
# Each inode in the guest's cache also pins a few KiB of the host's memory, which count towards the sandbox's limit.
CACHED_INODES_MAX=100000

# The guest connects once, and gives the connection to the daemon.
nc -l -p "$hello_port" <&3 >&4 &
exec 3<&- 4>&-

# serve TAG OPTION…: exports /share. virtiofsd holds a descriptor for each inode that the guest has cached. The guest
# would hang without it, so its failure ends the sandbox.
serve() {
  local socket="/run/$1.sock"
  shift
  # The guest checks permissions. virtiofsd takes a caller's user ID to create a file, and must keep its own
  # capabilities meanwhile, because the host knows nothing of the caller's.
  /usr/bin/setpriv --securebits +no_setuid_fixup \
    /usr/bin/virtiofsd --socket-path="$socket" --shared-dir=/share --sandbox=chroot --modcaps=-mknod \
    --inode-file-handles=never --rlimit-nofile=0 --thread-pool-size=8 --xattr --log-level=error "$@" || kill -KILL -1 &
  until [ -S "$socket" ]; do
    kill -0 $!
    usleep 2000
  done
  chown "$qemu_uid" "$socket"
}

# Copies the start of the console to the log, and records why the guest has exited. Any root process in the guest can
# write these lines, but only to misreport its own sandbox.
read_console() {
  local line lines=0 status=1 reason
  while read -r -n $LINE_BYTES_MAX line; do
    line=${line%$'\r'} reason=''
    case $line in
      *'Kernel panic - not syncing: '*[Mm]emory* | 'atoll-vm: out of memory') reason=out-of-memory ;;
      *'Kernel panic - not syncing: '*) reason=kernel-panic ;;
      'atoll-vm: exit '[0-9] | 'atoll-vm: exit '[0-9][0-9] | 'atoll-vm: exit '[12][0-9][0-9]) status=${line##* } ;;
    esac
    lines=$((lines + 1))
    if [ -n "$reason" ]; then
      # Omit the stack trace, so that the log ends with the cause.
      echo "$line" >&2 && lines=$LOG_LINES_MAX
      touch "/machine/vm/$reason"
    elif [ $lines -le $LOG_LINES_MAX ]; then
      echo "$line" >&2
    fi
  done
  return "$status"
}

# On a full disk, the guest boots but the reason for its exit is lost. With Docker, the start fails instead, because
# the engine would otherwise store its data in the sandbox's files and checkpoints.
rm -rf /machine/vm
mkdir /machine/vm || true
ulimit -n "$(ulimit -H -n)"
# Only the guest changes its root file system, so it can cache everything.
serve share --cache=always
set -- -chardev socket,id=share,path=/run/share.sock -device vhost-user-fs-device,chardev=share,tag=share
if [ "$has_volumes" = true ]; then
  serve uncached --cache=never --allow-mmap
  set -- "$@" -chardev socket,id=uncached,path=/run/uncached.sock -device vhost-user-fs-device,chardev=uncached,tag=uncached
fi
if [ "$has_docker" = true ]; then
  truncate -s "${disk_gib}G" /machine/vm/docker.img
  /usr/bin/mkfs.ext4 -q -m 0 -O ^has_journal,^resize_inode,sparse_super2 -E lazy_itable_init=1,nodiscard /machine/vm/docker.img
  chown "$qemu_uid" /machine/vm/docker.img
  # The disk is empty after each start, so it needs no flushes.
  set -- "$@" -device virtio-blk-device,drive=docker \
    -drive if=none,id=docker,file=/machine/vm/docker.img,format=raw,cache=unsafe,aio=threads,discard=unmap,werror=report
fi

kernel_arguments="atoll.vm console=ttyS0 quiet loglevel=3 panic=-1 oops=panic reboot=t pci=off no_timer_check nosoftlockup"
# Self-tests and unused features that delay the boot.
kernel_arguments="$kernel_arguments cryptomgr.notests initcall_blacklist=jent_mod_init,crypto_kdf108_init,init_encrypted"
# The other half of the descriptors is for open files, and for the inodes that the guest adds between two checks.
inodes=$(($(ulimit -n) / 2))
kernel_arguments="$kernel_arguments cached_inodes_max=$((inodes < CACHED_INODES_MAX ? inodes : CACHED_INODES_MAX))"
if [ "$emulated" = true ]; then
  set -- "$@" -accel tcg,tb-size=128 -cpu max,la57=off,erms=off,fsrm=off
  # The guest's own calibration fails on a busy host.
  mhz=$(awk '/^cpu MHz/ { print $4; exit }' /proc/cpuinfo)
  kernel_arguments="$kernel_arguments tsc=reliable tsc_early_khz=$(awk "BEGIN { printf \"%d\", $mhz * 1000 }") mitigations=off"
else
  # Nested virtualization would expose much more of the host's KVM.
  set -- "$@" -accel kvm -cpu host,vmx=off,svm=off
fi

set +e -o pipefail
# Linux does not initialize this machine's legacy PIC, and would take its timer interrupt for a divide error.
/usr/bin/setpriv --reuid="$qemu_uid" --regid="$qemu_uid" --clear-groups /usr/bin/qemu-system-x86_64 \
  -nodefaults -no-user-config -display none -no-reboot -L /share/components/firmware \
  -sandbox on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny \
  -machine microvm,acpi=on,rtc=on,pic=off,memory-backend=memory -global virtio-mmio.force-legacy=false \
  -smp "$cpus" -m "$guest_mib" -object "memory-backend-memfd,id=memory,size=${guest_mib}M,share=on" \
  -kernel /share/components/vmlinux -initrd /share/components/initramfs.cpio -append "$kernel_arguments" \
  -serial stdio -device virtio-rng-device -device virtio-balloon-device,free-page-reporting=on \
  -netdev tap,id=net,ifname=tap0,script=no,downscript=no -device "virtio-net-device,netdev=net,mac=$mac" \
  -chardev socket,id=control,path=/run/control.sock,server=on,wait=off \
  -device virtio-serial-device,max_ports=1 -device virtconsole,chardev=control \
  "$@" </dev/null | read_console
