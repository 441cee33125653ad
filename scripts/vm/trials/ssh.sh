# OpenSSH runs a command and opens a terminal in a sandbox.
# shellcheck shell=bash disable=SC2154
id=$(shared_sandbox)
token=$(ask -X POST "$api/api/sandbox/$id/ssh-access" | jq -r .token)
remote() { ssh -p 9102 -o BatchMode=yes -o StrictHostKeyChecking=accept-new -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR "$@"; }
remote "$token@127.0.0.1" 'cat >/tmp/sent' <<<received || fail "ssh failed"
until_prints 0 received run "$id" 'cat /tmp/sent'
[[ $(remote -tt "$token@127.0.0.1" tty) = /dev/pts/* ]] || fail "the session has no terminal"
note "a command and a terminal work"
