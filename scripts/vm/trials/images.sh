# A compressed image runs from an indexed layer if the kernel supports that, and is unpacked otherwise. With indexed layers, a
# second node then starts a sandbox before it has the image's files.
# shellcheck shell=bash disable=SC2154
work=$(mktemp -d /mnt/state/images.XXXXXX)
chmod 0755 "$work"

# add_blob LAYOUT MEDIA_TYPE: stores the standard input, and prints its descriptor.
add_blob() {
  local digest
  digest=$(tee "$1/new" | sha256sum | cut -d' ' -f1)
  printf '{"mediaType": "application/vnd.oci.image.%s", "digest": "sha256:%s", "size": %s}' "$2" "$digest" "$(stat -c %s "$1/new")"
  mv "$1/new" "$1/blobs/sha256/$digest"
}
# write_layout LAYOUT NAME tar|tar+gzip: creates an image of $work/root.
write_layout() {
  local layer config manifest filter=cat
  mkdir -p "$1/blobs/sha256"
  tar -C "$work/root" -cf "$work/layer.tar" .
  if [ "$3" = tar+gzip ]; then filter='gzip -1'; fi
  layer=$($filter <"$work/layer.tar" | add_blob "$1" "layer.v1.$3")
  config=$(printf '{"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": ["sha256:%s"]}}' \
    "$(sha256sum <"$work/layer.tar" | cut -d' ' -f1)" | add_blob "$1" config.v1+json)
  manifest=$(echo "{\"schemaVersion\": 2, \"config\": $config, \"layers\": [$layer]}" | add_blob "$1" manifest.v1+json)
  jq --arg name "$2" '{schemaVersion: 2, manifests: [. + {annotations: {"io.containerd.image.name": $name}}]}' \
    <<<"$manifest" >"$1/index.json"
  echo '{"imageLayoutVersion": "1.0.0"}' >"$1/oci-layout"
}
mkdir -p "$work"/root/{etc,root,tmp,data/directory}
echo 'root:x:0:0::/root:/bin/sh' >"$work/root/etc/passwd"
programs=(/bin/sh /bin/cat /bin/mv)
{ printf '%s\n' "${programs[@]}"; ldd "${programs[@]}" | grep -oE '/[^ :]*\.so[^ ]*'; } | sort -u | xargs cp --parents -t "$work/root"
write_layout "$work/cache/base/atoll-base.oci" seed:latest tar
for name in read append directory/moved late filled; do echo "content of $name" >"$work/root/data/$name"; done
# Layers below 1 MiB are always unpacked.
head -c 4M /dev/urandom >"$work/root/filler"
write_layout "$work/image" compressed:1 tar+gzip

cli() { DAYTONA_API_URL=$api/api DAYTONA_API_KEY=$(cat "$key_file") atoll "$@" >"$work/cli.log" 2>&1 || fail "atoll $*: $(cat "$work/cli.log")"; }
add_snapshot() { cli image import "$work/image" && cli snapshot create compressed --image compressed:1; }
reads() { until_prints 0 "content of $2" run "$1" "cat /data/$2"; }
# use_files SANDBOX: reads, copies up and renames files of the image. A fork must have the results.
use_files() {
  local fork
  reads "$1" read
  run "$1" 'echo more >>/data/append && mv /data/directory /data/renamed' >/dev/null
  fork=$(ask "$api/api/sandbox/$1/fork" -d '{}' | jq -r '.id // .message')
  for sandbox in "$1" "$fork"; do
    until_prints 120 $'content of append\nmore\ncontent of directory/moved' run "$sandbox" 'cat /data/append /data/renamed/moved'
  done
  ask -X DELETE "$api/api/sandbox/$fork" >/dev/null
}
# mode RUNNER_DIR: how that runner stores the compressed layer.
mode() { if compgen -G "$1/layers/*.indexed" >/dev/null; then echo lazy; else echo unpacked; fi; }

add_snapshot
id=$(create '{"snapshot": "compressed"}')
until_prints 0 "$host_images" mode /var/lib/atoll.runner
use_files "$id"
ask -X DELETE "$api/api/sandbox/$id" >/dev/null
cli snapshot delete compressed
note "the image is $host_images"
if [ "$host_images" = unpacked ]; then exit 0; fi

atoll dev --runtime embedded --nodes 2 --separate-layers --base-port 9300 --image seed:latest --cache-dir "$work/cache" --data-dir "$work/dev" \
  --ready-file "$work/ready.json" >"$work/dev.log" 2>&1 &
dev=$!
trap '[ $? = 0 ] || tail -n 20 "$work/dev.log" "$work"/dev/*/*.log; kill $dev; wait $dev' EXIT
until_prints 240 ready eval "test -s $work/ready.json && echo ready"
api=http://127.0.0.1:9300 key_file=$work/key
jq -r .api_key "$work/ready.json" >"$key_file"
add_snapshot
case "$(mode "$work/dev/n1.runner") $(mode "$work/dev/n2.runner")" in
  'lazy unpacked') owner=n2 ;;
  'unpacked lazy') owner=n1 ;;
  *) fail "expected the layer on exactly one node" ;;
esac
layers=$work/dev/$owner.runner/layers
is_complete() { if compgen -G "$layers/*.indexed/incomplete" >/dev/null; then echo no; else echo yes; fi; }

# Without the blob, the second node can only fetch single files.
blob=$(find "$work/image/blobs" -size +4096k)
until_prints 120 2 eval "ls $work/dev/n?/store/blobs/sha256/${blob##*/} | wc -l"
rm "$work"/dev/n?/store/blobs/sha256/"${blob##*/}"
id=$(create "$(jq --arg owner "$owner" '{snapshot: "compressed", nodeId: (.nodes[] | select(.name == $owner).id)}' "$work/ready.json")")
until_prints 0 no is_complete
if grep -rq 'content of late' "$layers"; then fail "the file arrived before it was opened"; fi
reads "$id" late
grep -rq 'content of late' "$layers" || fail "the file is not on the sandbox's node"
use_files "$id"
until_prints 0 no is_complete
note "a sandbox fetches its files from another node"

for node in n1 n2; do install -m 644 "$blob" "$work/dev/$node/store/blobs/sha256/"; done
until_prints 120 yes is_complete
until_prints 120 0 pgrep --count --full 'image-gate$'
reads "$id" filled
note "the layer is complete, and readable without the gate"
