# The previous release is replaced as docs/operate/upgrade.md says, beside a sandbox that runs. On a machine of its own.
install_from /srv/atoll/released
id=$(create)
run "$id" 'echo kept >/home/daytona/note; setsid nohup sleep 7777 >/dev/null 2>&1 & echo' >/dev/null
pid=$(run "$id" 'pgrep -x sleep')
note "a sandbox is running on the old release"
cd /srv/atoll
install target/release/atoll /usr/local/bin/
install -m 644 deploy/systemd/*.service /etc/systemd/system/ && systemctl daemon-reload
systemctl restart atoll-runner atoll-node || fail "no restart after the upgrade"
until_prints 120 "$pid" run "$id" 'pgrep -x sleep'
grep -q atoll-sandboxes "/proc/$(pgrep -x sleep --newest)/cgroup" || fail "the sandbox is not in its own unit"
systemctl restart atoll-runner || fail "systemd cannot restart the runner"
until_prints 60 "$pid" run "$id" 'pgrep -x sleep'
note "the sandbox survived the upgrade and a runner restart"
ask -X POST "$api/api/sandbox/$id/stop" >/dev/null
until_prints 60 stopped field "$id" .state
ask -X POST "$api/api/sandbox/$id/start" >/dev/null
until_prints 60 kept run "$id" 'cat /home/daytona/note'
