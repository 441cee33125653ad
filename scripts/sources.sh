#!/usr/bin/env bash
# Tries the two ways to a program without a checkout, on the last commit: `cargo install --git`, and a build in an unpacked archive.
# With their sources gone, both programs must serve the dashboard and run a sandbox. The first one builds gVisor and the base snapshot.
# They are not optimized, and take the dependencies that the target folder has.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/../deploy/lib.sh"
port=${ATOLL_BASE_PORT:-19100}
# A debug build embeds the daemon only on request.
export CARGO_INCREMENTAL=0 ATOLL_DAEMON_PROFILE=daemon-dev

# Not the folder itself: cargo would take what is built of the commit for what is in the tree.
copy_target() {
  local part
  mkdir -p "$work/target/debug"
  for part in debug/{.fingerprint,build,deps} daemon-static; do
    [ ! -d "$CARGO_TARGET_DIR/$part" ] || cp -a --reflink=auto "$CARGO_TARGET_DIR/$part" "$work/target/$part"
  done
  # Cargo does not look at the times of files in its own clones.
  find "$work/target" -path '*/.fingerprint/*' \( -name 'atoll-*' -o -name 'russh-*' \) -prune -exec rm -r {} +
  CARGO_TARGET_DIR=$work/target
}

by_cargo_install() {
  say "cargo install --git"
  git init --quiet --bare --initial-branch main "$work/$clone"
  git -C "$root" push --quiet "$work/$clone" HEAD:refs/heads/main
  (cd / && cargo "+$toolchain" install --locked --debug --git "file://$work/$clone" --root "$work/installed" atoll-node)
  forget_clone
}
forget_clone() { rm -rf "${work:?}/$clone" "${CARGO_HOME:-$HOME/.cargo}"/git/{db,checkouts}/"$clone"-*; }

from_archive() {
  say "cargo install in an unpacked archive"
  mkdir "$work/archive"
  git -C "$root" archive HEAD | tar -C "$work/archive" -x --touch
  (cd "$work/archive" && cargo install --locked --debug --path node --root "$work/unpacked")
  rm -r "$work/archive"
}

says_what_it_lacks() {
  local said
  said=$(PATH=/nowhere "$1" dev --runtime embedded --base-port "$port" --cache-dir "$work/cache" 2>&1) && die "atoll dev unexpectedly succeeded without a snapshot"
  [[ $said = *"apt-get install debootstrap npm"* ]] || die "atoll dev printed no installation hint: $said"
}

runs_a_sandbox() {
  local atoll=$1 script
  start_dev "$atoll" "$work" --base-port "$port" --cache-dir "$work/cache"
  script=$(curl -fsS --noproxy '*' --compressed "http://127.0.0.1:$port/dashboard/" | grep -o '/dashboard/assets/[^"]*\.js') || die "there is no dashboard"
  curl -fsS --noproxy '*' -o /dev/null "http://127.0.0.1:$port$script"
  "$atoll" sandbox create --name first >/dev/null
  [ "$("$atoll" sandbox exec first 'python3 -c "print(6 * 7)"')" = 42 ] || die "the sandbox did not respond"
  [[ $("$atoll" sandbox exec first 'sudo dmesg') = *gVisor* ]] || die "the sandbox does not run on gVisor"
  stop_dev
}

need_root
install_packages "${BUILD_PACKAGES[@]}" "${BASE_PACKAGES[@]}" "${RUNTIME_PACKAGES[@]}" jq patch python3-venv
install_npm
install_rust
[ ! -e /usr/lib/atoll-base ] || die "the package atoll-base is installed, so no snapshot would be made"
toolchain=$(sed -n 's/^channel = "\(.*\)"$/\1/p' "$root/rust-toolchain.toml")
work=$(mktemp -d -p "${TMPDIR:-/var/tmp}")
clone=atoll-trial-$$
trap 'stop_dev; forget_clone; rm -rf --one-file-system "$work"' EXIT
cd "$work"
copy_target
timed "cargo install" by_cargo_install
says_what_it_lacks "$work/installed/bin/atoll"
timed gVisor "$work/installed/bin/atoll" node install-gvisor "$work/gvisor" --cache-dir "$work/cache"
PATH=$work/gvisor:$PATH
timed "first start" runs_a_sandbox "$work/installed/bin/atoll"
timed archive from_archive
timed "second start" runs_a_sandbox "$work/unpacked/bin/atoll"
print_timings
echo "binaries without a checkout: 2 passed"
