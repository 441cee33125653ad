# Configures and executes dockerd on gVisor. $1 is the sandbox's address, and stdin is the listening socket.
exec >>/var/log/dockerd.log 2>&1 3<&0 </dev/null
command -v dockerd >/dev/null || { echo "The image has no dockerd. On Debian: apt-get install docker.io"; exit 1; }

# gVisor has no nftables. Docker needs iptables to resolve container names.
if legacy=$(command -v iptables-legacy); then
  mkdir -p /run/atoll-docker && ln -sf "$legacy" /run/atoll-docker/iptables
  PATH=/run/atoll-docker:$PATH
fi

# This runs once after each start of the sandbox.
if ! grep -q ' /var/lib/docker/volumes ' /proc/mounts; then
  rm -rf /var/run/docker /var/run/docker.pid /run/containerd
  # Docker would otherwise make its directory a mount point, and hide the mount below it.
  mkdir -p /var/lib/docker/volumes /var/lib/docker-volumes && mount -o bind /var/lib/docker /var/lib/docker
  # Volumes are kept apart, because the rest is temporary on an unpatched gVisor and in a virtual machine.
  mount -o bind /var/lib/docker-volumes /var/lib/docker/volumes
  # gVisor has no MASQUERADE, so these SNAT rules replace Docker's own for outbound traffic.
  echo 1 >/proc/sys/net/ipv4/ip_forward
  for protocol in tcp udp; do
    iptables -t nat -A POSTROUTING -o eth0 -p $protocol -j SNAT --to-source "$1"
  done
  # gVisor also routes packets that a bridge has already delivered. Drop the duplicates, which reset connections.
  iptables -A FORWARD -i eth0 -j ACCEPT
  iptables -A FORWARD -o eth0 -j ACCEPT
  iptables -A FORWARD -j DROP
fi

# A second dockerd briefly holds the default PID file, which would keep this one from starting.
rm -f /var/run/atoll-dockerd.pid
LISTEN_PID=$$ LISTEN_FDS=1 exec dockerd --host fd:// --pidfile /var/run/atoll-dockerd.pid --iptables=false --ip6tables=false
