# The machine restarts with a sandbox running.
id=$(shared_sandbox)
run "$id" 'echo kept >/home/daytona/note && sync' >/dev/null
run "$id" 'setsid nohup sleep 8888 >/dev/null 2>&1 & echo' >/dev/null
field "$id" .isolation >/root/isolation
note "restarting the machine"
systemd-run --quiet --on-active=1 systemctl reboot
