#!/usr/bin/env bash
# Makes the default snapshot's root file system from Debian's packages, without any registry, as a tar. What it makes is
# cached under a key of this file, packages.txt and the scripts it calls: change what is in the snapshot here, and how it is packed elsewhere.
#
#   deploy/base/rootfs.sh SUITE OUT.tar LOG
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
suite=$1 tar=$2 log=$3

say() { printf '    %s\n' "$*" >&2; }

# The machine's own mirror, so that a proxy or a local mirror is honoured.
mirror=$(apt-get indextargets --format '$(SITE) $(RELEASE) $(COMPONENT)' 'Created-By: Packages' |
  awk -v suite="$suite" '$2 == suite && $3 == "main" { print $1; exit }')
rootfs=$(mktemp -d "$(dirname "$tar")/rootfs.XXXXXX")
trap 'rm -rf --one-file-system "$rootfs"' EXIT
say "debootstrap $suite ($(wc -l <"$here/packages.txt") packages beside the base; log: $log)"
# shellcheck disable=SC2086  # an empty mirror must vanish, so that debootstrap takes its default
debootstrap --variant=minbase --merged-usr --include="$(paste -sd, "$here/packages.txt")" "$suite" "$rootfs" $mirror 2>&1 |
  tee "$log" | awk '/^I: (Retrieving|Extracting|Unpacking|Configuring)/ { n++; if (n % 100 == 0) print "    … " n " steps" > "/dev/stderr" }' ||
  { tail -n 20 "$log" >&2; exit 1; }
chmod 0755 "$rootfs"
chroot "$rootfs" useradd --create-home --shell /bin/bash --uid 1000 daytona
echo 'daytona ALL=(ALL) NOPASSWD:ALL' >"$rootfs/etc/sudoers.d/daytona"
chmod 0440 "$rootfs/etc/sudoers.d/daytona"
ln -sf python3 "$rootfs/usr/bin/python"
ln -sf fdfind "$rootfs/usr/bin/fd"
"$here/npm.sh" "$rootfs"
"$here/typescript-server.sh" "$rootfs"
# A login shell takes ~/.local/bin only if it is there. Root's is everybody's, so what sudo installs is in every PATH.
chroot "$rootfs" install -d -o daytona -g daytona /home/daytona/.local /home/daytona/.local/bin
ln -s /usr/local "$rootfs/root/.local"
# It is the user's own machine: pip installs what it is asked for, as in images made for Python.
rm -f "$rootfs"/usr/lib/python3*/EXTERNALLY-MANAGED
# Programs find the locale in one file, and not after trying two dozen: a shell starts in four fifths of the time.
chroot "$rootfs" localedef --quiet --add-to-archive /usr/lib/locale/C.utf8
echo 'en_US.UTF-8 UTF-8' >>"$rootfs/etc/locale.gen"
chroot "$rootfs" localedef --inputfile en_US --charmap UTF-8 en_US.UTF-8
ln -sf ../proc/self/mounts "$rootfs/etc/mtab"
# What a sandbox never needs, and what would differ between two builds.
rm -rf "$rootfs"/var/cache/apt/archives/*.deb "$rootfs"/var/lib/apt/lists/* "$rootfs"/var/log/* \
  "$rootfs"/usr/share/{man,info,locale} "$rootfs"/var/cache/debconf/*-old "$rootfs"/etc/machine-id
# The packages' licences ask that their notices go wherever they do.
find "$rootfs/usr/share/doc" -mindepth 2 ! -type d ! -name copyright -delete
find "$rootfs/usr/share/doc" -type d -empty -delete
: >"$rootfs/etc/machine-id"
: >"$rootfs/etc/resolv.conf"
echo sandbox >"$rootfs/etc/hostname"
say "packing $(du -sh --one-file-system "$rootfs" | cut -f1)"
tar --numeric-owner --sort=name -C "$rootfs" -cf "$tar.partial" .
mv "$tar.partial" "$tar"
