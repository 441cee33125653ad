# Two sandboxes share a volume. How that is mounted depends on the kernel.
[ "$(ask "$api/api/volumes" -d '{"name":"shared"}' | jq -r .state)" = ready ] || fail "cannot create a volume"
mounts='{"volumes":[{"volumeId":"shared","mountPath":"/home/daytona/data"}]}'
one=$(ask "$api/api/sandbox" -d "$mounts" | jq -r .id)
two=$(ask "$api/api/sandbox" -d "$mounts" | jq -r .id)
run "$one" 'echo written >data/file' >/dev/null
until_prints 30 written run "$two" 'cat data/file'
until_prints 5 daytona run "$two" 'stat -c %U data/file'
for id in "$one" "$two"; do ask -X DELETE "$api/api/sandbox/$id" >/dev/null; done
ask -X DELETE "$api/api/volumes/$(ask "$api/api/volumes/by-name/shared" | jq -r .id)" >/dev/null
note "shared and removed"
