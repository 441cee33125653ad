# A rollback and a fork have the files of their moment, when they are read back from the host's file system.
# shellcheck shell=bash disable=SC2154
id=$(create)
post() { ask --fail-with-body "$api/api/sandbox/$id/$1" -d "$2" >/root/response.json || fail "$1: $(cat /root/response.json)"; }
# contents SANDBOX: covers a new file, a changed file of the image and a deleted one.
contents() { run "$1" 'sha256sum --check --quiet sum && tail -n 1 /etc/issue && test ! -e /etc/issue.net && echo intact' | xargs; }
append() { run "$id" "echo $1 | sudo tee -a /etc/issue" >/dev/null; }

direct_io=1
if [ "$host_file_system" = btrfs ]; then direct_io=0; fi
until_prints 0 $direct_io sort -u /sys/block/loop*/loop/dio

run "$id" 'head -c 8M /dev/urandom >data && sha256sum data >sum && sudo rm /etc/issue.net' >/dev/null
append saved
post checkpoints '{"name": "saved"}'
append discarded
run "$id" 'rm data' >/dev/null
post checkpoints/saved/restore '{}'
until_prints 120 'saved intact' contents "$id"
note "rolled back"

append forked
post fork '{}'
fork=$(jq -r .id /root/response.json)
append parent
until_prints 120 'forked intact' contents "$fork"
note "forked"

ask -X POST "$api/api/sandbox/$id/stop" >/dev/null
until_prints 120 stopped field "$id" .state
sync && echo 1 >/proc/sys/vm/drop_caches
ask -X POST "$api/api/sandbox/$id/start" >/dev/null
until_prints 120 'parent intact' contents "$id"
if dmesg | grep -E 'csum failed|I/O error, dev (loop|vd)|EXT4-fs error|XFS.*[Cc]orrupt'; then fail "the kernel reports disk errors"; fi
for sandbox in "$fork" "$id"; do ask -X DELETE "$api/api/sandbox/$sandbox" >/dev/null; done
