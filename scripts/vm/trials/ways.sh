# A bridge that leads beyond this machine comes up after the node has: sandboxes reach what is behind it.
id=$(shared_sandbox)
ip netns add far
ip link add br-late type bridge && ip link set br-late up && ip address add 192.168.77.1/24 dev br-late
ip link add far0 master br-late type veth peer name eth0 netns far && ip link set far0 up
ip -n far address add 192.168.77.2/24 dev eth0 && ip -n far link set eth0 up && ip -n far link set lo up
ip -n far route add default via 192.168.77.1
ip netns exec far python3 -m http.server 80 --directory /etc/atoll >/dev/null 2>&1 &
ip route add 198.51.100.0/24 via 192.168.77.2
until_prints 20 200 run "$id" "curl -s -m 3 -o /dev/null -w '%{http_code}' http://192.168.77.2/"
note "reached"
kill %1 && ip netns delete far && ip link delete br-late
