# Routes the sandbox's address to a tap device for the guest. This runs in the sandbox's namespaces, before the
# privileges are dropped.
#
#   host ──veth── eth0 ── this namespace's kernel ── tap0 ── guest
#                         (the runner's sockets)
#
# Both ends of the tap have the same MAC address and no ARP, so the guest cannot fill the host's neighbour table.
# shellcheck shell=dash disable=SC2154  # settings.sh sets the variables.
set -eu
# shellcheck source=/dev/null
. /share/boot/settings.sh

# The `ip` of busybox cannot create a tap.
/usr/bin/ip tuntap add tap0 mode tap user "$qemu_uid"
ip link set tap0 address "$mac"
ip link set tap0 arp off up
# A device loses its routes with its last address, so add the new one first.
ip address add "$relay_runner/32" dev eth0 scope link
ip address del "$address/32" dev eth0
ip route add "$address/32" dev tap0
ip route add "$relay_sandbox/32" dev tap0 src "$relay_runner"
