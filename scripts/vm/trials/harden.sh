# Configures the machine as hosts.sh describes it, before Atoll is installed.
# shellcheck shell=bash disable=SC2154
if [[ $host_kernel_arguments = *ipv6.disable=1* && -e /proc/sys/net/ipv6 ]]; then fail "IPv6 is enabled"; fi
until_prints 0 Yes aa-enabled

# Like Calico, this adds the device tunl0 to every network namespace.
echo ipip >/etc/modules-load.d/ipip.conf
modprobe ipip
unshare --net ip link show tunl0 >/dev/null || fail "a new network namespace has no tunl0"

"mkfs.$host_file_system" -q /dev/vdd
mkdir -p /mnt/state
echo "/dev/vdd /mnt/state $host_file_system noexec,nosuid,nodev 0 0" >>/etc/fstab
mount /mnt/state 2>/dev/null
for name in atoll atoll.runner; do
  mkdir "/mnt/state/$name" "/var/lib/$name"
  echo "/mnt/state/$name /var/lib/$name none bind 0 0" >>/etc/fstab
  mount "/var/lib/$name" 2>/dev/null
  until_prints 0 "$host_file_system" findmnt --noheadings --output FSTYPE --options noexec --mountpoint "/var/lib/$name"
done
systemctl daemon-reload

if [ "$host_firewall" = firewalld ]; then
  sed -i 's/^DefaultZone=.*/DefaultZone=drop/' /etc/firewalld/firewalld.conf
else
  cat >/etc/nftables.conf <<'NFT'
table inet filter {
  chain input {
    type filter hook input priority filter; policy drop;
    iifname "lo" accept
    ct state established,related accept
  }
  chain forward {
    type filter hook forward priority filter; policy drop;
  }
  chain output {
    type filter hook output priority filter; policy drop;
    oifname { "lo", "eth0", "uplink0" } accept
  }
}
NFT
fi
systemctl enable --quiet --now "$host_firewall"
if [ "$host_firewall" = firewalld ]; then until_prints 120 drop firewall-cmd --get-default-zone; fi
note "Linux $(uname -r) $host_kernel_arguments, $host_file_system, $host_firewall, $(apparmor_parser --version | head -n 1)"
