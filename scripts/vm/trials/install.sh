install_from /srv/atoll
for unit in atoll-sandboxes atoll-runner atoll-node; do until_prints 60 active systemctl is-active $unit; done
[ "$(systemctl is-enabled atoll-runner atoll-node | sort -u)" = enabled ] || fail "the services are not enabled"
[ "$(atoll cluster status --output json | jq -r '.nodes[0].mesh')" = 10.0.2.15:9103 ] || fail "the address was not detected"
for unit in atoll-runner atoll-node; do
  until_prints 0 -900 cat "/proc/$(systemctl show --value -p MainPID $unit)/oom_score_adj"
done
