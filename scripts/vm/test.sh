#!/usr/bin/env bash
# Tries Atoll on an ordinary machine: Debian with systemd and control groups of version 2 only, which this one need not have. It is a
# virtual machine in software emulation, so no KVM is needed. Installs as docs/get-started/install.md says, then does what happens to machines.
#
#   scripts/vm/test.sh                        the short trials on each host of hosts.sh, or on the one that SUITE names
#   scripts/vm/test.sh --all                  every trial, on Debian 12 and 13; builds the previous release, too
#   SUITE=trixie scripts/vm/test.sh reboot    one trial: see scripts/vm/trials
#
# The trials `upgrade`, `package`, `container`, `pod`, `kvm`, `stopped` and `overcommit` run on a default installation, without the settings of hosts.sh.
# ATOLL_VM_KEEP names a directory in which the machine keeps running. Later calls run their trials on that machine, without
# installing again. To stop it, kill the process in DIRECTORY/qemu.pid.
#
# ATOLL_VM_TIMEOUT limits each trial, in seconds. The default is 1800, 3600 for `overcommit`, and 21600 for `stopped`.
# ATOLL_VM_STOPPED is the number of sandboxes in `stopped`. The default is 2000.
#
# ATOLL_BINARY names the program; without it, it is the release build. An unoptimized one takes some minutes more. ATOLL_PACKAGES names
# a folder of deploy/package.sh for the trial `container`, which else makes one.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
. "$here/../../deploy/lib.sh"
. "$here/../suites.sh"
. "$here/hosts.sh"

SETUP=(harden install doctor)
# The trial `gvisor` makes that level the default for the trials after it.
ON_GVISOR=(gvisor restarts limits checkpoints reboot)
SHORT=(restarts limits bandwidth reloads dns previews ssh checkpoints patches images apparmor volumes "${ON_GVISOR[@]}" reset)
ALL=(restarts limits bandwidth reloads dns previews ssh checkpoints patches images ways reboot firewall apparmor session removal volumes "${ON_GVISOR[@]}" reset)
SECONDS_PER_TRIAL=${ATOLL_VM_TIMEOUT:-1800}
program=${ATOLL_BINARY:-$CARGO_TARGET_DIR/release/atoll}

# Boots a fresh machine and runs the trials one after the other; the first that fails ends everything.
try() {
  local suite=$1 trial
  shift
  describe_host "$suite"
  say "an ordinary machine: $suite"
  work=${ATOLL_VM_KEEP:-$(mktemp -d)}
  is_running || boot "$suite" "$1"
  for trial in "$@"; do
    note "$trial"
    timed "vm $trial" drive "$trial"
  done
  end
}
# try_host SUITE TRIAL…: runs the trials on that host of the matrix.
try_host() {
  if work=${ATOLL_VM_KEEP:-} is_running; then try "$@"; else try "$1" "${SETUP[@]}" "${@:2}"; fi
}
is_running() { [ -n "$work" ] && [ -s "$work/qemu.pid" ] && kill -0 "$(cat "$work/qemu.pid")" 2>/dev/null; }
# boot SUITE FIRST_TRIAL
boot() {
  local suite=$1 released='' more='' emulator='' kernel_arguments=''
  case $2 in
    harden) kernel_arguments=$host_kernel_arguments ;;
    upgrade) released=$("$here/../released.sh" "${RELEASES[-1]}") ;;
    package) released=$CARGO_TARGET_DIR/packages-vm && "$here/../../deploy/package.sh" --up-to base --binary "$program" --out "$released" >/dev/null ;;
    container) released=$CARGO_TARGET_DIR/packages-vm more=docker.io && with_compose "$released" ;;
    # On the SVM that Debian 12's QEMU emulates, about half of all nested guests hang.
    kvm) released=${ATOLL_RUNTIME_VM_COMPONENTS:-$("$here/../../deploy/vm.sh" --cached)}; emulator=$released ;;
    pod) released=$CARGO_TARGET_DIR/pod-vm && "$here/pod-files.sh" "$program" "$released" ;;
  esac
  timed "vm disks" env MORE_PACKAGES="$more" "$here/disks.sh" "$suite" "$program" "$work" "$released"
  EMULATOR=$emulator "$here/boot.sh" "$work" "$kernel_arguments"
}
# with_compose FOLDER: the image, and what runs it. Debian 12's Compose is too old for the file.
with_compose() {
  provide docker-compose "$COMPOSE" || die "the trial needs docker-compose"
  if [ -n "${ATOLL_PACKAGES:-}" ]; then
    rm -rf "$1" && mkdir -p "$1" && cp "$ATOLL_PACKAGES"/atoll-image-*-amd64.tar "$1/"
  else
    "$here/../../deploy/package.sh" --binary "$program" --out "$1" >/dev/null
  fi
  install_packages busybox-static
  install "$(command -v docker-compose)" /bin/busybox "$1/"
}
drive() {
  local status=0 name
  # Trials take their parameters from the variables ATOLL_VM_* and host_*.
  for name in "${!ATOLL_VM_@}" "${!host_@}"; do declare -p "$name"; done >"$work/parameters.sh"
  "$here/drive.py" --timeout "$SECONDS_PER_TRIAL" "$work" "$work/parameters.sh" "$here/guest.sh" "$here/trials/$1.sh" |
    tee "$work/trial.log" || status=$?
  case $status in
    0) ;;
    77) # See `skip` in guest.sh.
      count_skipped "the VM trial $1" "$(tr -d '\r' <"$work/trial.log" | sed -n 's/.*SKIPPED: //p' | tail -n 1)"
      skipped=$((skipped + 1))
      return
      ;;
    *) return $status ;;
  esac
  # What only a new boot shows; the trial has asked for it.
  if [ -e "$here/trials/$1.after.sh" ]; then
    "$here/drive.py" --timeout "$SECONDS_PER_TRIAL" --after 'Restarting system' "$work" "$here/guest.sh" "$here/trials/$1.after.sh"
  fi
  passed=$((passed + 1))
  count_passed
}
end() {
  [ -n "${work:-}" ] && [ -z "${ATOLL_VM_KEEP:-}" ] || return 0
  if [ -s "$work/qemu.pid" ]; then kill "$(cat "$work/qemu.pid")" 2>/dev/null || true; fi
  rm -rf "$work" && work=
}

need_root
trap end EXIT
install_packages "${BASE_PACKAGES[@]}" qemu-system-x86 qemu-utils e2fsprogs python3 binutils
if [ -n "${ATOLL_VM_KEEP:-}" ]; then
  [ -n "${SUITE:-}" ] && [ "${1:-}" != --all ] || die "ATOLL_VM_KEEP keeps one machine; set SUITE, and do not pass --all"
fi
passed=0 skipped=0
case ${1:-} in
  --all) for suite in "${HOSTS[@]}"; do try_host "$suite" "${ALL[@]}"; try "$suite" upgrade; try "$suite" package; done; try bookworm container; try bookworm pod ;;
  upgrade | package | container | pod | kvm) try "${SUITE:-bookworm}" "$1" ;;
  stopped) SECONDS_PER_TRIAL=${ATOLL_VM_TIMEOUT:-21600} try "${SUITE:-bookworm}" install "$1" ;;
  overcommit) SECONDS_PER_TRIAL=${ATOLL_VM_TIMEOUT:-3600} try "${SUITE:-bookworm}" install "$1" ;;
  "") for suite in ${SUITE:-"${HOSTS[@]}"}; do try_host "$suite" "${SHORT[@]}"; done ;;
  *) try_host "${SUITE:-bookworm}" "$@" ;;
esac
print_timings
echo "trials of an ordinary machine: $passed passed, $skipped skipped"
