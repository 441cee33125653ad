#!/bin/sh
# Reproduces the effects of the official image's entrypoint that can disturb a running engine or the sandbox's daemon.
set -eu
[ $# -gt 0 ] || set -- dockerd --host=unix:///var/run/docker.sock
find /run/ -iname 'docker*.pid' -delete
mountpoint -q /tmp || mount -t tmpfs none /tmp
mount --make-rshared /
exec "$@"
