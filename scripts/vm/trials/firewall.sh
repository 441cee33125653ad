# A host whose firewall forwards nothing by default, by either of Linux's two ways to say so.
id=$(shared_sandbox)
start_outside
reaches() { until_prints 60 200 run "$id" "curl -s -m 3 -o /dev/null -w '%{http_code}' http://203.0.113.2/"; }
reaches
iptables -P FORWARD DROP
systemctl restart atoll-runner
reaches
note "iptables drops all other forwarded traffic"
iptables -P FORWARD ACCEPT
