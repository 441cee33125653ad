# A host's AppArmor profiles attach to programs by path, but not inside a sandbox, whose own profile restricts nothing.
# Ubuntu's kernel also restricts who may create user namespaces.
for setting in /proc/sys/kernel/apparmor_restrict_unprivileged_*; do
  if [ -e "$setting" ]; then echo 1 >"$setting"; fi
done
# This profile does not even let its program load the C library.
strict='profile strict /usr/bin/whoami {}'
apparmor_parser --replace <<<"$strict"
if whoami 2>/dev/null; then fail "the host's profile is not enforced"; fi

id=$(create)
until_prints 0 'atoll-sandbox (enforce)' run "$id" 'cat /proc/self/attr/current'
until_prints 0 daytona run "$id" whoami
until_prints 0 root run "$id" 'sudo whoami'
until_prints 0 143 run "$id" 'sleep 60 & kill $!; wait $! 2>/dev/null; echo $?'
until_prints 0 daytona run "$id" "script -qec whoami /dev/null | tr -d '\r'"
if dmesg | grep 'apparmor="DENIED".*profile="atoll-sandbox"'; then fail "the sandbox's profile has denied something"; fi
ask -X DELETE "$api/api/sandbox/$id" >/dev/null
apparmor_parser --remove <<<"$strict"
