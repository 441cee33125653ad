# The image, by the Compose file as it is: privileged, in control groups of version 2 that are its own. On a machine of its own.
compose() { /srv/atoll/released/docker-compose --progress quiet --file /srv/atoll/deploy/container/compose.yml "$@"; }
trap '[ $? = 0 ] || compose logs --tail 60' EXIT
systemctl start docker
docker load --quiet --input /srv/atoll/released/atoll-image-*.tar
note "loaded"
compose up --detach
until_prints 300 200 curl -s -o /dev/null -w '%{http_code}' "$api/api/health/ready"
compose exec -T atoll cat /var/lib/atoll.runner/first-key >/root/key
note "the node is ready"
# A small snapshot: in emulation, an unoptimized program does not unpack the default one in ten minutes.
mkdir -p /root/small/bin && cp /srv/atoll/released/busybox /root/small/bin/sh
tar -C /root/small -c . | docker import - small:1 >/dev/null && docker save --output /root/small.tar small:1
atoll() { DAYTONA_API_KEY=$(cat /root/key) /srv/atoll/target/release/atoll "$@" >/dev/null; }
# In emulation, gVisor could miss the sandbox's start deadline.
atoll cluster isolation shared-kernel
atoll image import /root/small.tar
atoll snapshot create small --image small:1
id=$(create '{"snapshot": "small"}')
[ "$(run "$id" 'echo $((6 * 7))')" = 42 ] || fail "the sandbox did not respond"
note "a sandbox runs"
compose down --volumes
[ -z "$(pgrep atoll)$(find /sys/fs/cgroup -name 'atoll-*')" ] || fail "a process or cgroup outlived the container"
