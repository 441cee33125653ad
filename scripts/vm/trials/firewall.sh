# A host whose firewall forwards nothing by default, by either of Linux's two ways to say so.
id=$(shared_sandbox)
ip netns add outside
ip link add uplink0 type veth peer name eth0 netns outside
ip address add 203.0.113.1/24 dev uplink0 && ip link set uplink0 up
ip -n outside address add 203.0.113.2/24 dev eth0 && ip -n outside link set eth0 up && ip -n outside link set lo up
ip route add 198.51.100.0/24 via 203.0.113.2
ip netns exec outside python3 -m http.server 80 --directory /etc/atoll >/dev/null 2>&1 &
reaches() { until_prints 60 200 run "$id" "curl -s -m 3 -o /dev/null -w '%{http_code}' http://203.0.113.2/"; }
reaches
iptables -P FORWARD DROP
systemctl restart atoll-runner
reaches
note "iptables drops all other forwarded traffic"
iptables -P FORWARD ACCEPT
kill %1 && ip netns delete outside
