#!/usr/bin/env bash
# Makes what installs a node without compiling, from one build, in target/packages:
#
#   program   atoll_*.deb, and for other systems a tarball with the same files, including gVisor. Both need this machine's C library, or a newer one
#   base      atoll-base_*.deb and its tarball: the default snapshot. Needs root
#             atoll-vm_*.deb and its tarball, on amd64: the optional components of the isolation level vm
#   image     atoll-image-*.tar, for `docker load`: a node with both. Atoll builds it, so this machine must be able to run sandboxes
#
#   deploy/package.sh                   all of them; builds the release with its dashboard first
#     --up-to program|base              not what comes after that
#     --binary PATH                     takes this program instead
#     --arch arm64                      for such machines, by a cross compiler, which it installs. The program only: the others run what they pack
#     --out DIR
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
out=$root/target/packages

build() {
  export ATOLL_DASHBOARD=require
  say "building Atoll (release)"
  if [ "$arch" = "$own_arch" ]; then
    (cd "$root" && cargo build --profile dist --locked -p atoll-node) >&2
    binary=$CARGO_TARGET_DIR/dist/atoll
  else
    build_for_arm64 --profile dist
    binary=$CARGO_TARGET_DIR/$ARM64/dist/atoll
  fi
}

# A program for another processor cannot be asked. Its version is taken to be that of these sources.
version_of_binary() {
  local machine
  machine=$(LC_ALL=C readelf --file-header "$binary" 2>/dev/null | sed -n 's/^ *Machine: *//p') || true
  case $arch:$machine in
    amd64:*X86-64 | arm64:AArch64) ;;
    *) die "$binary is not an $arch executable; see --arch" ;;
  esac
  if [ "$arch" = "$own_arch" ]; then
    "$binary" --version | sed -n 's/^atoll //p'
  else
    sed -n 's/^version = "\(.*\)"$/\1/p' "$root/Cargo.toml" | head -n 1
  fi
}

# What both packages bring, as it is to lie below /.
lay_out() {
  local tree=$1 unit gvisor share=$1/usr/share/atoll/deploy doc=$1/usr/share/doc/atoll
  install -D --strip --strip-program="$strip" "$binary" "$tree/usr/bin/atoll"
  install -d "$tree/usr/lib/systemd/system" "$share" "$doc"
  for unit in "$root"/deploy/systemd/*.service; do
    sed 's,/usr/local/bin/atoll,/usr/bin/atoll,' "$unit" >"$tree/usr/lib/systemd/system/$(basename "$unit")"
  done
  install -D -m 644 "$root/deploy/systemd/atoll.sysusers.conf" "$tree/usr/lib/sysusers.d/atoll.conf"
  install -D -m 644 "$root/deploy/systemd/atoll.tmpfiles.conf" "$tree/usr/lib/tmpfiles.d/atoll.conf"
  install -D -m 644 "$root/deploy/systemd/node.toml" "$tree/etc/atoll/node.toml"
  install -D -m 644 "$root/deploy/package/needrestart.conf" "$tree/etc/needrestart/conf.d/atoll.conf"
  cp -r "$root"/deploy/{base,container,monitoring,cache.sh} "$share/"
  install -m 644 "$root/LICENSE" "$doc/copyright"
  gvisor=$("$root/deploy/gvisor.sh" --cached "$arch")
  install -d "$tree/usr/lib/atoll/gvisor"
  cp -r "$gvisor"/{runsc,gvisor-bin} "$tree/usr/lib/atoll/gvisor/"
  install -m 644 "$gvisor/runsc.copyright" "$doc/gvisor.copyright"
  (cd "$root" && cp -r --parents ./*.md docs bench/RESULTS.md {node,daemon}/COVERAGE.md "$doc/")
  chmod -R u=rwX,go=rX "$tree"
}

# The libraries that the program is linked with, as packages.
libraries() {
  local folder
  if [ "$arch" != "$own_arch" ]; then
    # dpkg knows nothing of the cross compiler's, which are these two.
    echo "libc6 (>= $(readelf --version-info "$1" | grep -o 'GLIBC_[0-9.]*' | cut -d_ -f2 | sort -V | tail -n 1)), libgcc-s1"
    return
  fi
  folder=$(mktemp -d)
  mkdir "$folder/debian" && printf 'Source: atoll\n\nPackage: atoll\nArchitecture: any\n' >"$folder/debian/control"
  (cd "$folder" && dpkg-shlibdeps -O "$1" 2>/dev/null) | sed 's/^shlibs:Depends=//'
  rm -r "$folder"
}

make_deb() {
  local tree=$1
  mkdir "$tree/DEBIAN"
  cat >"$tree/DEBIAN/control" <<EOF
Package: atoll
Version: $version
Architecture: $arch
Section: admin
Priority: optional
Maintainer: Atoll <root@localhost>
Installed-Size: $(du -sk --exclude=DEBIAN "$tree" | cut -f1)
Depends: $(libraries "$tree/usr/bin/atoll"), ca-certificates, e2fsprogs, iproute2, iptables, nftables, passwd
Recommends: rclone
Suggests: atoll-base, atoll-vm, debootstrap, npm
Description: sandboxes for untrusted code, on a mesh of equal nodes
 Runs sandboxes for AI agents and people on your own machines, and serves
 Daytona's interfaces. This is a node: API, previews, SSH and sandboxes.
 It includes gVisor.
 .
 The default snapshot is in atoll-base. With debootstrap and npm, a machine
 makes its own.
EOF
  (cd "$tree" && find etc -type f | sed 's,^,/,' | sort) >"$tree/DEBIAN/conffiles"
  install "$root"/deploy/package/{postinst,prerm,postrm} "$tree/DEBIAN/"
  dpkg-deb --build --root-owner-group "$tree" "$out/atoll_${version}_$arch.deb" >&2
}

# Without folders: unpacked over /, it changes none that is there. And it leaves a node's configuration alone.
make_tarball() {
  (cd "$1" && find . -type f -printf '%P\0' | sort -z) |
    tar -C "$1" --null --files-from - --transform 's,^etc/atoll/node.toml$,etc/atoll/node.toml.example,' --owner=0 --group=0 --numeric-owner -czf "$out/atoll-$version-linux-$arch.tar.gz"
}

# The image that deploy/base/build.sh makes, with its layer compressed: so it is in the packages, and so it stays on the disk.
lay_out_base() {
  local own=$1/usr/lib/atoll-base made manifest layer
  ATOLL_BASE_DOCKER=skip "$root/deploy/base/build.sh" --update >/dev/null
  made=$(cache_dir)/base/atoll-base.oci
  blobs=$own/image.oci/blobs/sha256
  install -D "$root/deploy/package/activate" "$own/activate"
  install -D -m 644 "$root/deploy/package/base.copyright" "$1/usr/share/doc/atoll-base/copyright"
  install -d "$blobs"
  manifest=$(blob_of "$made" "$made/index.json" .manifests[0])
  cp "$(blob_of "$made" "$manifest" .config)" "$blobs/"
  layer=$(gzip --no-name <"$(blob_of "$made" "$manifest" .layers[0])" | add_blob)
  manifest=$(jq -cj --argjson layer "$layer" '.layers[0] |= . + $layer + {mediaType: (.mediaType + "+gzip")}' "$manifest" | add_blob)
  jq -c --argjson manifest "$manifest" '.manifests[0] += $manifest' "$made/index.json" >"$own/image.oci/index.json"
  cp "$made/oci-layout" "$own/image.oci/"
  chmod -R u=rwX,go=rX "$1"
}
# blob_of LAYOUT JSON DESCRIPTOR: the file that this descriptor stands for.
blob_of() { echo "$1/blobs/$(jq -r "$3.digest" "$2" | tr : /)"; }
# Keeps its input in $blobs, and prints its digest and size.
add_blob() {
  local digest
  digest=$(tee "$blobs/new" | sha256sum | cut -d' ' -f1)
  mv "$blobs/new" "$blobs/$digest"
  echo "{\"digest\": \"sha256:$digest\", \"size\": $(stat -c %s "$blobs/$digest")}"
}

# pack_add_on TREE PACKAGE TARBALL_EXTENSION DEB_COMPRESSION SUMMARY DESCRIPTION
pack_add_on() {
  local tree=$1 package=$2
  (cd "$tree" && find . -type f -printf '%P\0' | sort -z) |
    tar -C "$tree" --null --files-from - --owner=0 --group=0 --numeric-owner -caf "$out/$package-$version-linux-$arch.$3"
  mkdir "$tree/DEBIAN"
  cat >"$tree/DEBIAN/control" <<EOF
Package: $package
Version: $version
Architecture: $arch
Section: admin
Priority: optional
Maintainer: Atoll <root@localhost>
Installed-Size: $(du -sk --exclude=DEBIAN "$tree" | cut -f1)
Enhances: atoll
Description: $5
 $6
EOF
  [ "$package" != atoll-base ] || install "$root/deploy/package/base.postinst" "$tree/DEBIAN/postinst"
  dpkg-deb --build -Z"$4" --root-owner-group "$tree" "$out/${package}_${version}_$arch.deb" >&2
}

pack_base() {
  pack_add_on "$1" atoll-base tar none "default snapshot of Atoll's sandboxes" \
    "Debian with Python, Node.js, a C compiler and common tools, as an OCI image."
}

pack_vm() {
  local tree=$1 components
  components=$("$root/deploy/vm.sh" --cached)
  install -d "$tree"/{usr/lib/atoll/vm,usr/share/doc/atoll-vm}
  cp -r "$components"/{usr,firmware,vmlinux,initramfs.cpio} "$tree/usr/lib/atoll/vm/"
  install -m 644 "$components/copyright" "$tree/usr/share/doc/atoll-vm/"
  chmod -R u=rwX,go=rX "$tree"
  pack_add_on "$tree" atoll-vm tar.gz gzip "virtual machines for Atoll's sandboxes" \
    "QEMU, virtiofsd and a guest kernel from Debian 13, with their libraries."
}

usage() { die "usage: $0 [--up-to program|base|image] [--binary PATH] [--arch amd64|arm64] [--out DIR]"; }
own_arch=$(dpkg --print-architecture)
arch=$own_arch binary='' up_to='' strip=strip
while [ $# -gt 0 ]; do
  case $1:${2:-} in
    --up-to:program | --up-to:base | --up-to:image) up_to=$2 ;;
    --arch:"$own_arch" | --arch:arm64) arch=$2 ;;
    --binary:?*) binary=$(realpath -e "$2") ;;
    --out:?*) out=$(realpath -m "$2") ;;
    *) usage ;;
  esac
  shift 2
done
if [ "$arch" != "$own_arch" ]; then
  [ "${up_to:=program}" = program ] || die "the base snapshot and the image for $arch must be built on an $arch machine"
  install_packages "${ARM64_PACKAGES[@]}"
  strip=aarch64-linux-gnu-strip
fi
if [ "${up_to:=image}" != program ]; then
  [ "$(id -u)" = 0 ] || die "building the base snapshot and the image requires root; use sudo, or --up-to program"
  install_packages "${BASE_PACKAGES[@]}" jq
  install_npm
fi
for tool in dpkg-deb dpkg-shlibdeps readelf strip; do
  command -v $tool >/dev/null || die "$tool is missing: apt-get install dpkg-dev binutils"
done
[ -n "$binary" ] || build
version=$(version_of_binary)
[ -n "$version" ] || die "$binary is not atoll"
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
# Those for the other processor stay.
mkdir -p "$out" && rm -f "$out"/atoll*"$arch".{deb,tar,tar.gz}

say "packing atoll $version for $arch"
lay_out "$work/tree"
make_tarball "$work/tree"
make_deb "$work/tree"
if [ "$up_to" != program ]; then
  say "packing the base snapshot"
  lay_out_base "$work/base"
  pack_base "$work/base"
  [ "$arch" != amd64 ] || pack_vm "$work/vm"
fi
if [ "$up_to" = image ]; then
  "$root/deploy/container/image.sh" "$binary" "$out"/atoll{,-base}_"${version}_$arch.deb" "$out/atoll-image-$version-$arch.tar"
fi
(cd "$out" && sha256sum atoll* >SHA256SUMS)
ls "$out"/*
