#!/usr/bin/env bash
# Tries the package for arm64 from a machine of another kind: Debian's arm64 kernel boots in software emulation, on the files of the
# package and of those it depends on, and runs arm64-guest.sh. Nothing for arm64 is run outside of that machine, which has no network.
#
#   scripts/vm/arm64.sh              builds an unoptimized program first
#   scripts/vm/arm64.sh PACKAGE      takes this one, of deploy/package.sh --arch arm64
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
. "$here/../../deploy/lib.sh"
SECONDS_MAX=1200

make_package() {
  say "building Atoll for arm64"
  ATOLL_DAEMON_PROFILE=daemon-dev build_for_arm64
  DPKG_DEB_COMPRESSOR_LEVEL=0 "$here/../../deploy/package.sh" --arch arm64 --binary "$CARGO_TARGET_DIR/$ARM64/debug/atoll" --out "$work/packages" >/dev/null
  package=$(echo "$work"/packages/atoll_*_arm64.deb)
}

# This machine's sources, as an arm64 machine sees them on which nothing is installed.
for_arm64() {
  local program=$1
  shift
  "$program" -qq -o APT::Architecture=arm64 -o APT::Architectures=arm64 -o APT::Sandbox::User=root \
    -o Dir::State="$work/apt" -o Dir::State::status=/dev/null -o Dir::Cache="$work/apt" "$@"
}

make_root() {
  local kernel deb folder program
  mkdir -p "$work"/apt/{lists,archives}/partial "$tree"/{dev,proc,sys,run,tmp,root}
  for_arm64 apt-get update
  for_arm64 apt-get install --download-only --yes --no-install-recommends "$package" busybox-static kmod mount
  # By itself: what it depends on makes an initrd.
  kernel=$(for_arm64 apt-cache depends linux-image-arm64 | awk '/Depends: linux-image/ { print $2; exit }')
  (cd "$work/apt/archives" && for_arm64 apt-get download "$kernel")
  release=${kernel#linux-image-}
  for folder in bin sbin lib; do mkdir -p "$tree/usr/$folder" && ln -s "usr/$folder" "$tree/$folder"; done
  for deb in "$work"/apt/archives/*.deb "$package"; do
    dpkg-deb --fsys-tarfile "$deb" | tar -C "$tree" --keep-directory-symlink -x
  done
  depmod --basedir "$tree" "$release"
  # The runner needs these programs from the essential package coreutils, which this tree lacks.
  for program in cat cp; do [ -e "$tree/usr/bin/$program" ] || ln -s busybox "$tree/usr/bin/$program"; done
  ln -s iptables-nft "$tree/usr/sbin/iptables"
  cat "$tree"/usr/share/ca-certificates/mozilla/*.crt >"$tree/etc/ssl/certs/ca-certificates.crt"
  install "$here/arm64-guest.sh" "$tree/trial"
  mkfs.ext4 -q -d "$tree" -E lazy_itable_init=1,lazy_journal_init=1 "$work/root.ext4" 40G >/dev/null
}

# With the modules that it takes to mount the root.
make_initrd() {
  local initrd=$work/initrd module
  mkdir -p "$initrd"/{dev,root}
  cp "$tree/bin/busybox" "$initrd/"
  {
    echo '#!/busybox sh'
    for module in $(modprobe --dirname "$tree" --set-version "$release" --show-depends --all virtio_pci virtio_blk crc32c_generic ext4 | awk '$1 == "insmod" && !seen[$2]++ { print $2 }'); do
      cp "$module" "$initrd/"
      echo "/busybox insmod /${module##*/}"
    done
    echo '/busybox mount -t devtmpfs dev /dev && /busybox mount -t ext4 /dev/vda /root && exec /busybox switch_root /root /trial'
  } >"$initrd/init"
  chmod +x "$initrd/init"
  (cd "$initrd" && find . | cpio --quiet --create --format newc) >"$work/initrd.img"
}

boot() {
  timeout --foreground $SECONDS_MAX qemu-system-aarch64 -machine virt -cpu neoverse-n1 -smp 2 -m 4G -accel tcg,thread=multi,tb-size=1024 \
    -display none -monitor none -serial stdio -nic none -no-reboot \
    -kernel "$tree/boot/vmlinuz-$release" -initrd "$work/initrd.img" -append "console=ttyAMA0 panic=-1 mitigations=off quiet loglevel=3" \
    -drive "file=$work/root.ext4,format=raw,if=virtio,cache=unsafe" </dev/null | tee "$work/console.log"
  grep -q '^TRIAL COMPLETE' "$work/console.log" || die "the arm64 test failed"
}

need_root
install_packages qemu-system-arm cpio kmod e2fsprogs
work=$(mktemp -d)
tree=$work/tree
trap 'rm -rf "$work"' EXIT
if [ $# = 0 ]; then timed "arm64 package" make_package; else package=$(realpath -e "$1"); fi
say "an arm64 machine"
timed "arm64 disk" make_root
make_initrd
timed "arm64 trial" boot
print_timings
echo "arm64 tests: 1 passed"
