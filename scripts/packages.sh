#!/usr/bin/env bash
# Makes all packages and uses them as a newcomer does: the image is loaded into Docker and run by the Compose file, and the public
# clients work against it. (scripts/vm/test.sh has the trials `package` and `container`, on a machine with systemd.)
#
#   scripts/packages.sh            packs ATOLL_BINARY; without it, the release build
#   scripts/packages.sh FOLDER     takes the packages that are there
#
# `deploy/test.sh packages` runs it, and names the clients in ATOLL_PYTHON and ATOLL_NODE_MODULES. ATOLL_PUBLIC_CLI adds that one.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/../deploy/lib.sh"
port=${ATOLL_BASE_PORT:-19100}
node=http://localhost:$port
clients=$root/node/tests/sdk
project=atoll-trial-$$
# An unoptimized program takes minutes otherwise.
export DPKG_DEB_COMPRESSOR_LEVEL=0

same() { [ "$1" = "$2" ] || die "$3: '$1', and not '$2'"; }
compose() { docker-compose --progress quiet --project-name $project --file "$root/deploy/container/compose.yml" --file "$work/trial.yml" "$@"; }
inside() { compose exec -T atoll "$@" </dev/null; }
# The program of the tarball, as a client.
atoll() { "$work/root/usr/bin/atoll" "$@"; }
manifest_of() { jq -r '.manifests[0].digest' "$1/index.json" | tr : /; }

# included_gvisor ROOT NAME: checks that a package has the build that the tests use, and its licences.
included_gvisor() {
  local tested
  tested=$("$root/deploy/gvisor.sh" --cached)
  diff -r --exclude runsc.copyright "$tested" "$1/usr/lib/atoll/gvisor" >&2 || die "$2 does not have the gVisor that the tests use"
  same "$("$1/usr/lib/atoll/gvisor/runsc" --version | sed -n 's/^runsc version //p')" \
    "$(sed -n 's/^VERSION=//p' "$root/deploy/gvisor.sh")+atoll.modified.2" "the version of runsc in $2"
  grep -q '^======== gvisor.dev/gvisor@' "$1/usr/share/doc/atoll/gvisor.copyright" &&
    grep -q 'Apache License' "$1/usr/share/doc/atoll/gvisor.copyright" || die "$2 lacks gVisor's licence"
}

tarballs() {
  local cache=$work/cache own=$work/root/usr/lib/atoll-base old
  say "the tarballs"
  (cd "$packages" && sha256sum --check --quiet SHA256SUMS)
  mkdir "$work/root"
  tar -C "$work/root" -xf "$packages"/atoll-[0-9]*-linux-"$arch".tar.gz
  tar -C "$work/root" -xf "$packages"/atoll-base-*-linux-"$arch".tar
  included_gvisor "$work/root" "the tarball"
  dpkg-deb --extract "$packages"/atoll_*_"$arch".deb "$work/deb"
  included_gvisor "$work/deb" "the Debian package"
  rm -r "$work/deb"
  # Over an earlier image, of which sandboxes may be.
  mkdir -p "$cache/base/old.oci/blobs/sha256" && ln -s old.oci "$cache/base/atoll-base.oci"
  old=blobs/sha256/$(echo old | sha256sum | cut -d' ' -f1)
  echo old >"$cache/base/old.oci/$old"
  ATOLL_CACHE_DIR=$cache "$own/activate"
  same "$(manifest_of "$cache/base/atoll-base.oci")" "$(manifest_of "$own/image.oci")" "the default snapshot"
  rm -r "$own"
  same "$(cat "$cache/base/atoll-base.oci/$old")" old "the earlier image's blob"
  skopeo --insecure-policy copy --quiet "oci:$cache/base/atoll-base.oci" "dir:$work/whole"
  rm -r "$cache" "$work/whole"
}

# Checks the settings of node/src/allocator.rs. A unit test cannot, because the tests are built without jemalloc.
allocator_settings() {
  local report
  report=$(_RJEM_MALLOC_CONF=stats_print:true atoll --version 2>&1)
  grep -qw 'opt.dirty_decay_ms: 1000' <<<"$report" || die "jemalloc does not purge dirty pages after one second"
  grep -qE 'opt.thp: "(never|not supported)"' <<<"$report" || die "jemalloc may use transparent huge pages"
}

up() {
  local deadline=$((SECONDS + 120))
  compose up --detach "$@"
  until curl -fs --noproxy '*' -o /dev/null "$node/api/health/ready"; do
    [ $SECONDS -lt $deadline ] || die "the node in the container did not become ready"
    sleep 1
  done
}

# A privileged container asks for every capability, and does not start on a machine that lacks one, as some that run tests do.
# There it gets those that the machine has, and by name what else a node uses of being privileged.
with_fewer_privileges() {
  local held lacking
  held=$(awk '$1 == "CapBnd:" { print $2 }' /proc/self/status)
  lacking=$((((2 << $(cat /proc/sys/kernel/cap_last_cap)) - 1) & ~16#$held))
  [ $lacking != 0 ] || return 0
  count_skipped "running the container privileged, as the Compose file does" "this machine lacks a capability"
  cat <<EOF
    privileged: false
    cap_add: [ALL]
    cap_drop: [$(capsh --decode="$(printf %x $lacking)" | sed 's/.*=//; s/cap_//g' | tr '[:lower:]' '[:upper:]')]
    security_opt: [seccomp=unconfined, apparmor=unconfined, systempaths=unconfined]
    device_cgroup_rules: ["b 7:* rwm", "c 10:237 rwm", "c 10:229 rwm"]   # loop devices and FUSE
    cgroup: host
    volumes: [/sys/fs/cgroup:/sys/fs/cgroup]
EOF
}

container() {
  local image=("$packages"/atoll-image-*-"$arch".tar) tag deadline
  say "the image, by Compose"
  same "$(skopeo inspect "oci-archive:${image[0]}" | jq -r .Architecture)" "$arch" "as an OCI archive, its architecture"
  mapfile -t loaded < <(docker load --quiet --input "${image[0]}" | sed -n 's/^Loaded image: //p')
  tag=$(sed -n 's/^appVersion: "\?\([^"]*\)"\?$/\1/p' "$root/deploy/helm/atoll/Chart.yaml")
  same "${loaded[*]}" "atoll:$tag atoll:latest" "the names that the chart and the Compose file use"
  cat >"$work/trial.yml" <<EOF
services:
  atoll:
    environment: { ATOLL_BASE_PORT: $port, ATOLL_DENIED_NETWORKS: "private, 198.51.100.0/24" }
    ports: !override ["127.0.0.1:$port-$((port + 2)):$port-$((port + 2))"]
EOF
  with_fewer_privileges >>"$work/trial.yml"
  up
  same "$(inside sh -c 'command -v debootstrap npm || true')" "" "snapshot build tools in the image"
  [[ $(inside rclone version) = "rclone v1."[7-9]* ]] || die "the image's rclone is too old for Google Cloud Storage"
  inside grep -q -e -security /etc/apt/sources.list || die "the image has no source of security updates"
  DAYTONA_API_KEY=$(inside cat /var/lib/atoll.runner/first-key)
  export DAYTONA_API_KEY DAYTONA_API_URL=$node/api
  node_id=$(curl -fsS --noproxy '*' -H "Authorization: Bearer $DAYTONA_API_KEY" "$node/api/cluster" | jq -er '.nodes[0].id')
  inside cat /var/lib/atoll/ca.pem >"$work/ca.pem"
  curl -fsS --noproxy '*' -o /dev/null "$node/dashboard/"
  atoll sandbox create --name first >/dev/null
  same "$(atoll sandbox exec first 'python3 -c "print(6 * 7)" | tee note')" 42 "a command in a sandbox"
  same "$(atoll sandbox exec first 'ls /usr/share/doc/bash')" copyright "package documentation in the snapshot"
  [[ $(inside nft list ruleset) = *192.168.0.0/16*198.51.100.0/24* ]] || die "ATOLL_DENIED_NETWORKS has no effect"
  [[ $(inside atoll doctor --config /etc/atoll/node.toml || true) = *"gVisor at /usr/lib/atoll/gvisor/runsc"*"(included with Atoll)"* ]] ||
    die "atoll doctor does not name the included gVisor"
  [[ $(atoll sandbox exec first 'sudo dmesg') = *gVisor* ]] || die "the sandbox does not run on the included gVisor"
  if atoll sandbox create --label atoll/isolation=shared-kernel >/dev/null 2>&1; then die "a label selected the shared kernel"; fi
  # As in an upgrade: another container on the same volumes.
  atoll sandbox stop first >/dev/null
  up --force-recreate
  deadline=$((SECONDS + 60))
  until atoll sandbox start first >/dev/null; do
    [ $SECONDS -lt $deadline ] || die "the sandbox does not start in a new container"
    sleep 1
  done
  same "$(atoll sandbox exec first 'cat note')" 42 "the sandbox's file in a new container"
  atoll sandbox delete first >/dev/null
}

# story VARIABLE COMMAND…: if that names the client.
story() {
  if [ -z "${!1:-}" ]; then
    count_skipped "${3##*/}" "$1 is not set"
    return
  fi
  say "${3##*/}"
  env -u DAYTONA_API_KEY -u DAYTONA_API_URL TMPDIR="$work" timeout 600 "${@:2}" | tee "$work/said"
  grep -q '^STORY COMPLETE' "$work/said" || die "$3 did not finish"
  count_passed
}
public_clients() {
  # The stories tell their second and third node apart.
  local key three=("$node" "$node" "http://127.0.0.1:$port")
  # As a user: an administrator's `snapshot delete --all` takes the default snapshot along.
  key=$(atoll organization create trial)
  # First, as it expects to be alone.
  SSL_CERT_FILE=$work/ca.pem story ATOLL_PUBLIC_CLI python3 "$clients/public_cli.py" "${ATOLL_PUBLIC_CLI:-}" "$key" "$node"
  story ATOLL_PYTHON "${ATOLL_PYTHON:-}" "$clients/story.py" "$key" "${three[@]}"
  story ATOLL_NODE_MODULES node "$clients/story.mjs" "$key" "${three[@]}"
}

end() {
  local status=$?
  if [ -e "$work/trial.yml" ]; then
    [ $status = 0 ] || compose logs --tail 40 >&2 || true
    compose down --volumes || true
    # With fewer privileges, its control groups are not below the container's.
    [ -z "${node_id:-}" ] || find /sys/fs/cgroup -depth -type d -path "*/atoll-$node_id*" -delete || true
  fi
  [ ${#loaded[@]} = 0 ] || docker rmi "${loaded[@]}" >/dev/null || true
  rm -rf "$work"
}

need_root
install_packages curl jq libcap2-bin skopeo
arch=$(dpkg --print-architecture) loaded=()
work=$(mktemp -d)
trap end EXIT
unset ATOLL_PROFILE
packages=${1:-$work/packages}
if [ $# = 0 ]; then timed packages "$root/deploy/package.sh" ${ATOLL_BINARY:+--binary "$ATOLL_BINARY"} --out "$packages"; fi
timed tarballs tarballs
count_passed
if [ -n "${ATOLL_ARTIFACTS:-}" ]; then
  allocator_settings
  count_passed
else
  count_skipped "the allocator's settings" "no release is under test"
fi
if provide docker-compose "$COMPOSE"; then
  start_docker
  [ -z "$(docker images --quiet atoll)" ] || die "Docker already has an image named atoll, which this test would replace and remove"
  timed container container
  count_passed
  timed clients public_clients
else
  for part in "the container image" public_cli.py story.py story.mjs; do count_skipped "$part" "docker-compose is missing"; done
fi
print_timings
