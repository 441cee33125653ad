# The machine restarts with a sandbox running.
id=$(shared_sandbox)
run "$id" 'echo kept >/home/daytona/note && sync' >/dev/null
note "restarting the machine"
systemd-run --quiet --on-active=1 systemctl reboot
