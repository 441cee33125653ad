# Installs gVisor and makes it the default level.
# shellcheck shell=bash disable=SC2154
if [ -s /root/sandbox ]; then ask -X DELETE "$api/api/sandbox/$(cat /root/sandbox)" >/dev/null; fi
rm -f /root/sandbox
mkdir -p /usr/local/lib/atoll
cp -aT /srv/atoll/gvisor /usr/local/lib/atoll/gvisor
chmod 755 /usr/local/lib/atoll/gvisor
systemctl restart atoll-runner atoll-node
set_default() { atoll cluster isolation gvisor >/dev/null 2>&1 && echo set; }
until_prints 300 set set_default
id=$(shared_sandbox)
on_gvisor "$id" || fail "the level is $(field "$id" .isolation)"
until_prints 0 1 run "$id" 'sudo dmesg | grep -c "Starting gVisor"'
note "a sandbox runs on gVisor"
