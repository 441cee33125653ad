# A busy connection between linked sandboxes survives reloads of the firewall rules, and a restart of the runner.
# shellcheck shell=bash disable=SC2154
client=$(create)
server=$(create "{\"linkedSandbox\": \"$client\", \"autoDeleteInterval\": 0}")
run "$server" 'setsid nc -l -p 8000 </dev/zero >/dev/null 2>&1 &'
until_prints 60 1 run "$server" 'ss -Hltn sport 8000 | wc -l'
run "$client" "setsid nc $server 8000 </dev/zero >/dev/null 2>&1 &"
connections() { run "$client" 'ss -Htn state established dport 8000 | wc -l'; }
until_prints 60 1 connections

table=$(nft list tables inet | awk '$3 ~ /^atoll/ { print $3 }')
# Each reload gives the rules new handles.
rules() { nft --handle list chain inet "$table" forward; }
has_reloaded() { [ "$(rules)" = "$before" ] || echo yes; }
for _ in $(seq 10); do
  for action in add delete; do
    before=$(rules)
    ip route $action 198.51.100.0/24 via 10.0.2.2
    until_prints 120 yes has_reloaded
  done
done
until_prints 0 1 connections
systemctl restart atoll-runner
until_prints 120 1 connections

for sandbox in "$server" "$client"; do ask -X DELETE "$api/api/sandbox/$sandbox" >/dev/null; done
