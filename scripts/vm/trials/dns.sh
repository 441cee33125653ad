# A sandbox resolves a name through the host's name server, and connects to it through the host's firewall.
# shellcheck shell=bash
id=$(shared_sandbox)
start_outside
ip netns exec outside dnsmasq --conf-file=/dev/null --pid-file= --no-resolv --local=/test/ --host-record=site.test,203.0.113.2
cp /etc/resolv.conf /root/resolv.conf
echo 'nameserver 203.0.113.2' >/etc/resolv.conf
until_prints 120 200 run "$id" "curl -s -m 10 -o /dev/null -w '%{http_code}' http://site.test/"
note "resolved and reached"

# Following doctor's advice has opened the firewall for all traffic from sandboxes, so only Atoll's rules protect the host.
gateway=$(run "$id" "ip route | awk '/^default/ { print \$3 }'")
connects() { run "$id" "nc -z -w 5 $gateway $1 && echo yes || echo no"; }
until_prints 0 yes connects 53
until_prints 0 no connects 9102
cp /root/resolv.conf /etc/resolv.conf
