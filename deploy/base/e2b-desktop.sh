#!/usr/bin/env bash
# Builds the layer of E2B's desktop template: the desktop snapshot's packages, the programs that E2B's desktop SDK runs,
# and the account of E2B's base template.
#
#   deploy/base/e2b-desktop.sh BASE.tar OUT.tar LOG
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")
base=$1 tar=$2 log=$3
umask 022

work=$(mktemp -d "$(dirname "$tar")/layer.XXXXXX")
layer=$work/layer
trap 'rm -rf --one-file-system "$work"' EXIT

printf '%s\n' libgtk-3-bin net-tools scrot x11-xserver-utils xdg-utils xdotool | cat "$here/desktop.txt" - >"$work/packages.txt"
"$here/layer.sh" "$work/packages.txt" "$base" "$work/packages.tar" "$log"
# Both steps add accounts, so the second must see the files of the first.
cp "$base" "$work/desktop.tar"
tar --concatenate -f "$work/desktop.tar" "$work/packages.tar"
"$here/e2b.sh" "$work/desktop.tar" "$work/account.tar" "$work/account.log"

mkdir -p "$layer/opt"
for part in packages account; do tar --numeric-owner -C "$layer" -xpf "$work/$part.tar"; done
ln -s ../usr/share/novnc "$layer/opt/noVNC"
# noVNC's port is public in this template, so the daemon's own desktop, which has no password, must not start.
# The daemon looks for websockify only in PATH, whereas noVNC's launcher also looks here.
mkdir "$layer/usr/share/novnc/utils/websockify"
mv "$layer/usr/bin/websockify" "$layer/usr/share/novnc/utils/websockify/run"

(cd "$layer" && find . -mindepth 1 -print0 | sort -z) >"$work/files"
tar --numeric-owner --no-recursion --null -C "$layer" -T "$work/files" -cf "$tar.partial"
mv "$tar.partial" "$tar"
