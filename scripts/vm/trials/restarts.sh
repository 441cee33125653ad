# A sandbox goes on, the same process in it, whatever happens to the runner and the node.
id=$(shared_sandbox)
note "a sandbox runs"
run "$id" 'setsid nohup sleep 7777 >/dev/null 2>&1 & echo' >/dev/null
pid=$(run "$id" 'pgrep -x sleep')
goes_on() { until_prints 60 "$pid" run "$id" 'pgrep -x sleep'; note "$1: the process is still running"; }
systemctl restart atoll-runner || fail "systemd cannot restart the runner"
goes_on "runner restarted"
for _ in 1 2 3 4 5 6 7; do systemctl kill -s KILL --kill-whom=main atoll-runner; sleep 0.7; done
goes_on "runner killed seven times in a row"
systemctl daemon-reload && systemctl daemon-reexec && systemctl restart atoll-node atoll-runner || fail "no restart after daemon-reexec"
goes_on "systemd and both services restarted"
