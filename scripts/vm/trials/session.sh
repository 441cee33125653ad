# README's first way: a throwaway cluster from a login session, beside the services.
atoll dev --runtime embedded --nodes 1 --base-port 9300 --ready-file /root/ready.json >/root/dev.log 2>&1 &
dev=$!
until_prints 120 there bash -c 'test -s /root/ready.json && echo there'
(
  jq -r .api_key /root/ready.json >/root/dev.key
  ask() { curl -sS -m 90 -H "Authorization: Bearer $(cat /root/dev.key)" -H 'Content-Type: application/json' "$@"; }
  api=http://127.0.0.1:9300
  id=$(create)
  [ "$(run "$id" 'echo hello')" = hello ] || fail "the sandbox started from a login session did not respond"
)
note "a sandbox started from a login session is running"
kill $dev
wait $dev || fail "atoll dev did not exit cleanly: $(tail -n 5 /root/dev.log)"
[ -z "$(find /sys/fs/cgroup -maxdepth 1 -name 'atoll-*')" ] || fail "cgroups were left behind"
