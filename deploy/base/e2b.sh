#!/usr/bin/env bash
# Builds the layer that turns the default snapshot into an E2B template. It adds the account and directories that E2B
# programs assume, and optionally Python packages.
#
#   deploy/base/e2b.sh BASE.tar OUT.tar LOG [REQUIREMENTS.txt]
set -euo pipefail
base=$1 tar=$2 log=$3 requirements=${4:-}
umask 022

work=$(mktemp -d "$(dirname "$tar")/layer.XXXXXX")
rootfs=$work/rootfs
trap 'rm -rf --one-file-system "$work"' EXIT

in_rootfs() {
  chroot "$rootfs" /usr/bin/env PATH=/usr/sbin:/usr/bin LC_ALL=C.UTF-8 TMPDIR=/tmp "$@" >>"$log" 2>&1 ||
    { tail -n 20 "$log" >&2; exit 1; }
}

# Uses the host's resolver, pip configuration and CA bundle, none of which remains in the layer.
install_requirements() {
  local config
  printf '    installing Python packages (log: %s)\n' "$log" >&2
  cp "$requirements" "$rootfs/tmp/requirements.txt"
  cp "${PIP_CERT:-/etc/ssl/certs/ca-certificates.crt}" "$rootfs/tmp/ca.pem"
  for config in /etc/pip.conf ~/.pip/pip.conf ~/.config/pip/pip.conf "${PIP_CONFIG_FILE:-}"; do
    if [ -f "$config" ]; then cp "$config" "$rootfs/tmp/pip.conf"; fi
  done
  # Debian's copies of some dependencies stay installed. Those in /usr/local take precedence.
  in_rootfs PIP_CONFIG_FILE=/tmp/pip.conf PIP_CERT=/tmp/ca.pem REQUESTS_CA_BUNDLE=/tmp/ca.pem \
    pip install --no-cache-dir --no-compile --only-binary :all: --requirement /tmp/requirements.txt
  in_rootfs sh -c 'python3 -m compileall -q -x /tests/ /usr/local/lib/python3*'
  # Builds matplotlib's font cache, which would delay the first chart of every sandbox.
  in_rootfs setpriv --reuid user --regid user --init-groups --reset-env python3 -c 'import matplotlib.pyplot'
}

: >"$log"
mkdir "$rootfs"
tar --numeric-owner -C "$rootfs" -xpf "$base"
cp --remove-destination /etc/resolv.conf /etc/hosts "$rootfs/etc/"
# The layer consists of the inodes that change after this point.
touch "$work/began"
sleep 1

in_rootfs useradd --create-home --no-log-init --shell /bin/bash --groups sudo user
echo 'user ALL=(ALL) NOPASSWD:ALL' >"$rootfs/etc/sudoers.d/user"
chmod 0440 "$rootfs/etc/sudoers.d/user"
in_rootfs install -d -o user -g user /home/user/.local /home/user/.local/bin
install -d -m 0777 "$rootfs/code"
# Templates run `npm install -g` as root, and expect the result in every user's PATH.
echo 'prefix=/usr/local' >"$rootfs/usr/etc/npmrc"
if [ -n "$requirements" ]; then install_requirements; fi
find "$rootfs/usr/local" -type d -exec chmod 0777 {} +

(cd "$rootfs" && find . -mindepth 1 -path ./tmp -prune -o -cnewer "$work/began" -print0 | sort -z) >"$work/layer"
tar --numeric-owner --no-recursion --null -C "$rootfs" -T "$work/layer" -cf "$tar.partial"
mv "$tar.partial" "$tar"
