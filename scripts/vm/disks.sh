#!/usr/bin/env bash
# Makes the disks of the virtual machine that scripts/vm/test.sh tries: its system, kept in the cache, and the product as
# `cargo build` and deploy/base/build.sh leave it. Mounts nothing.
#
#   scripts/vm/disks.sh SUITE ATOLL FOLDER [RELEASED]
#                                 SUITE: bookworm (systemd 252) or trixie (257); ATOLL: the program; FOLDER: for the links;
#                                 RELEASED: another folder for the product's disk: an earlier release, by scripts/released.sh, or
#                                 the packages, by deploy/package.sh
#   MORE_PACKAGES=a,b             for the system
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
. "$here/../../deploy/cache.sh"
. "$here/../../deploy/base/debian.sh"
. "$here/hosts.sh"
suite=$1 atoll=$2 out=$3 released=${4:-}
describe_host "$suite"

packages=systemd,systemd-sysv,dbus,linux-image-amd64,initramfs-tools,ifupdown,isc-dhcp-client,iproute2,iputils-ping
packages+=,xfsprogs,btrfs-progs,dnsmasq-base
packages+=,apparmor,nftables,iptables,e2fsprogs,curl,jq,openssh-client,procps,python3,ca-certificates${MORE_PACKAGES:+,$MORE_PACKAGES}
key=$(cat "${BASH_SOURCE[0]}" <(echo "$suite $packages $host_firewall") | sha256sum | cut -c1-12)
system=$(cache_dir)/vm/$suite-$key

# What a person would type at a new machine's console and into its files.
configure() {
  echo sandboxes >"$1/etc/hostname"
  printf '127.0.0.1 localhost\n127.0.1.1 sandboxes\n::1 localhost ip6-localhost\n' >"$1/etc/hosts"
  printf '/dev/vda / ext4 defaults 0 1\n/dev/vdb /srv/atoll ext4 ro 0 0\n' >"$1/etc/fstab"
  printf 'auto lo\niface lo inet loopback\nauto eth0\niface eth0 inet dhcp\n' >"$1/etc/network/interfaces"
  mkdir -p "$1/srv/atoll" "$1/etc/systemd/system/serial-getty@ttyS0.service.d"
  printf '[Service]\nExecStart=\nExecStart=-/sbin/agetty -o "-p -f -- \\\\u" --autologin root --keep-baud 115200 %%I dumb\n' \
    >"$1/etc/systemd/system/serial-getty@ttyS0.service.d/autologin.conf"
}

make_system() {
  local new=$system.partial root
  rm -rf --one-file-system "$new" && mkdir -p "$new"
  root=$new/root
  debootstrap --include="$packages" "$suite" "$root" >"$new/debootstrap.log" 2>&1 || { tail -n 20 "$new/debootstrap.log" >&2; exit 1; }
  if [ "$host_firewall" = firewalld ]; then
    # debootstrap cannot resolve its virtual dependencies. The trial `harden` enables it.
    log=$new/debootstrap.log install_in_rootfs "$root" firewalld
    chroot "$root" systemctl --quiet disable firewalld
  fi
  configure "$root"
  cp "$root"/boot/vmlinuz-* "$new/vmlinuz"
  cp "$root"/boot/initrd.img-* "$new/initrd.img"
  mkfs.ext4 -q -d "$root" -E lazy_itable_init=1,lazy_journal_init=1 "$new/root.ext4" 20G
  rm -rf --one-file-system "$root"
  rm -rf "$system" && mv "$new" "$system"
}

make_product() {
  local tree
  tree=$(mktemp -d "$out/product.XXXXXX")
  mkdir -p "$tree/target/release" "$tree/base"
  strip -o "$tree/target/release/atoll" "$atoll"
  cp -a "$here/../../deploy" "$tree/deploy"
  cp -a "$("$here/../../deploy/gvisor.sh" --cached amd64)" "$tree/gvisor"
  cp -aL "$(cache_dir)/base/atoll-base.oci" "$tree/base/"
  if [ -n "${ATOLL_RUNTIME_TESTS:-}" ]; then strip -o "$tree/runtime-tests" "$ATOLL_RUNTIME_TESTS"; fi
  if [ -n "$released" ]; then cp -a "$released" "$tree/released"; fi
  rm -f "$out/product.ext4"
  mkfs.ext4 -q -d "$tree" "$out/product.ext4" "$(($(du -sm "$tree" | cut -f1) * 11 / 10 + 64))M"
  rm -r "$tree"
}

[ -e "$system/root.ext4" ] || make_system
mkdir -p "$out"
for file in root.ext4 vmlinuz initrd.img; do ln -sfn "$system/$file" "$out/$file"; done
make_product
