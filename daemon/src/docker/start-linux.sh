# Executes dockerd in a virtual machine. Stdin is the listening socket.
# shellcheck shell=sh
exec >>/var/log/dockerd.log 2>&1 3<&0 </dev/null
command -v dockerd >/dev/null || { echo "The image has no dockerd. On Debian: apt-get install docker.io"; exit 1; }

# This directory is empty after each start of the sandbox.
if mkdir /var/lib/docker/volumes 2>/dev/null; then
  mkdir -p /var/lib/docker-volumes && mount -o bind /var/lib/docker-volumes /var/lib/docker/volumes
  # The state of an earlier start is stale.
  mkdir -p /var/run/docker && mount -t tmpfs -o mode=700 tmpfs /var/run/docker
  rm -f /var/run/docker.pid
fi

# A second dockerd briefly holds the default PID file, which would keep this one from starting.
rm -f /var/run/atoll-dockerd.pid
LISTEN_PID=$$ LISTEN_FDS=1 exec dockerd --host fd:// --pidfile /var/run/atoll-dockerd.pid
