#!/usr/bin/env bash
# Collects the components of the `vm` isolation level from Debian 13, and caches them: QEMU, virtiofsd, the guest's kernel
# and their libraries. They do not depend on the host's distribution. Needs root, debootstrap and an amd64 machine.
#
#   deploy/vm.sh [DIR]       installs them, by default where a node finds them
#   deploy/vm.sh --cached    prints the directory of the cached components; delete it to get Debian's updates
set -euo pipefail
script=$(realpath "${BASH_SOURCE[0]}")
# shellcheck source=deploy/lib.sh
. "$(dirname "$script")/lib.sh"
# shellcheck source=deploy/base/debian.sh
. "$(dirname "$script")/base/debian.sh"
PACKAGES=(qemu-system-x86 virtiofsd busybox-static e2fsprogs iproute2 kmod cpio zstd)
PROGRAMS=(/usr/bin/{qemu-system-x86_64,busybox,ip,setpriv,unshare} /usr/libexec/virtiofsd /usr/sbin/mkfs.ext4)
FIRMWARE=(/usr/share/seabios/bios-microvm.bin /usr/share/qemu/{pvh,kvmvapic}.bin)
umask 022

# Unpacks the kernel's package into ROOTFS/kernel. An installation would also build an initramfs that nothing uses.
unpack_kernel() {
  local package
  package=$(chroot "$1" apt-cache depends linux-image-cloud-amd64 | awk '$1 == "Depends:" && !found++ { print $2 }')
  host_apt_settings "$1" >"$1/etc/apt/apt.conf.d/99host"
  apt_in_rootfs "$1" download "$package"
  logged chroot "$1" sh -c 'dpkg-deb --extract /linux-image-*.deb /kernel'
}

# Prints the programs, their libraries and the firmware, as paths in ROOTFS.
list_files() {
  printf '%s\n' "${PROGRAMS[@]}" "${FIRMWARE[@]}"
  # ldd fails for busybox, which is static.
  { chroot "$1" ldd "${PROGRAMS[@]}" 2>/dev/null || true; } | awk '$2 == "=>" { print "/usr" $3 }' | sort -u
  echo /usr/lib64/ld-linux-x86-64.so.2
}

# extract_kernel ROOTFS BZIMAGE: prints the uncompressed kernel, which boots faster. The offsets are those of Linux's
# x86 boot protocol, and the payload ends with four bytes that hold its size.
extract_kernel() {
  local setup_sectors offset length
  setup_sectors=$(od -An -tu1 -j $((0x1f1)) -N 1 "$2")
  read -r offset length < <(od -An -tu4 -j $((0x248)) -N 8 "$2")
  dd if="$2" iflag=skip_bytes,count_bytes skip=$(((setup_sectors + 1) * 512 + offset)) count=$((length - 4)) bs=1M status=none |
    chroot "$1" zstd --decompress
}

# make_initramfs ROOTFS RELEASE: prints an archive that mounts the host's share, and runs the runner's script from it.
make_initramfs() {
  local tree=$1/initramfs module
  mkdir -p "$tree"/{bin,sbin,dev,proc,share,modules}
  cp "$1/usr/bin/busybox" "$tree/bin/"
  ln -s /bin/busybox "$tree/sbin/modprobe"
  ln -s share/components/usr "$tree/usr" && ln -s usr/lib "$tree/lib" && ln -s usr/lib64 "$tree/lib64"
  # The kernel has virtio-fs built in, but not its transport.
  module=$(chroot "$1" modinfo --basedir /kernel/usr -k "$2" --filename virtio_mmio)
  chroot "$1" busybox xzcat "$module" >"$tree/modules/virtio_mmio.ko"
  printf '%s\n' '#!/bin/busybox sh' '/bin/busybox mount -t proc proc /proc' 'insmod /modules/virtio_mmio.ko' \
    'mount -t virtiofs share /share' '. /share/boot/guest.sh' >"$tree/init"
  chmod 755 "$tree/init"
  chroot "$1" sh -c 'cd /initramfs && find . | sort | cpio --quiet --create --format=newc --owner=0:0'
}

# Prints the version and the licence of each Debian package that the components come from.
print_licences() {
  local files package
  mapfile -t files < <(list_files "$1" | xargs chroot "$1" realpath)
  echo "These files come from Debian's packages. Their source is at https://snapshot.debian.org."
  printf '\n======== %s\n\n' "$(chroot "$1" sh -c 'dpkg-deb --show /linux-image-*.deb')"
  cat "$1"/kernel/usr/share/doc/*/copyright
  for package in $(chroot "$1" dpkg-query --search "${files[@]}" | grep -v '^diversion' | cut -d: -f1 | sort -u); do
    printf '\n======== %s\n\n' "$(chroot "$1" dpkg-query --show "$package")"
    chroot "$1" cat "/usr/share/doc/$package/copyright"
  done
}

# assemble ROOTFS OUT
assemble() {
  local release file
  release=$(basename "$1"/kernel/usr/lib/modules/*)
  logged chroot "$1" depmod --basedir /kernel/usr "$release"
  for file in $(list_files "$1"); do
    case $file in
      /usr/share/*) install -D -m 644 "$1$(chroot "$1" realpath "$file")" "$2/firmware/${file##*/}" ;;
      /usr/lib/* | /usr/lib64/*) install -D "$1$(chroot "$1" realpath "$file")" "$2$file" ;;
      *) install -D "$1$(chroot "$1" realpath "$file")" "$2/usr/bin/${file##*/}" ;;
    esac
  done
  cp -r "$1/kernel/usr/lib/modules" "$2/usr/lib/"
  extract_kernel "$1" "$1/kernel/boot/vmlinuz-$release" >"$2/vmlinux"
  make_initramfs "$1" "$release" >"$2/initramfs.cpio"
  print_licences "$1" >"$2/copyright"
}

# Sets $cached to the directory of the components.
fetch() {
  cached=$(cache_dir)/vm-components/$(sha256sum <"$script" | cut -c1-12)
  [ ! -d "$cached" ] || return 0
  [ "$(uname -m)" = x86_64 ] || die "the vm isolation level needs an amd64 machine"
  [ "$(id -u)" = 0 ] || die "fetching the components needs root; use sudo"
  command -v debootstrap >/dev/null || die "fetching the components needs debootstrap; install it, and run this again"
  say "fetching QEMU, virtiofsd and a kernel from Debian 13, which takes a few minutes"
  mkdir -p "$(dirname "$cached")"
  partial=$(mktemp -d "$cached.XXXXXX")
  trap 'rm -rf --one-file-system "$partial"' EXIT
  log=$partial/log
  mkdir "$partial/rootfs" "$partial/out"
  create_rootfs trixie "$partial/rootfs"
  install_in_rootfs "$partial/rootfs" "${PACKAGES[@]}"
  unpack_kernel "$partial/rootfs"
  assemble "$partial/rootfs" "$partial/out"
  # A concurrent run may have finished first.
  mv -T "$partial/out" "$cached" || [ -d "$cached" ]
}

case $#:${1:-} in
  1:--cached)
    fetch
    echo "$cached"
    ;;
  0: | 1:[!-]*)
    folder=${1:-/usr/local/lib/atoll/vm}
    mkdir -p "$folder" || die "cannot write to $folder; use sudo, or name another directory"
    fetch
    # Running guests keep the files that they have open.
    cp -r --remove-destination "$cached/." "$folder/"
    note "installed the components in $folder; restart the runner and the node to use them"
    ;;
  *) die "usage: $0 [DIR | --cached]" ;;
esac
