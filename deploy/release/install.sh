#!/bin/sh
# Installs or upgrades an Atoll node from a signed release. Run it with --help for the options.
#
# The shell parses the whole brace group before it runs any of it, so a truncated copy of this script does nothing.
{
set -eu

# deploy/release/sign.sh fills in these three values.
VERSION='@VERSION@'
DOWNLOAD_URL='@DOWNLOAD_URL@'
PUBLIC_KEY='@PUBLIC_KEY@'

ATOLL=/usr/bin/atoll
BASE=/usr/lib/atoll-base
VM=/usr/lib/atoll/vm
# The suffix of a file that is unpacked but not yet installed.
STAGED=.atoll-new
CONNECT_TIMEOUT_S=20
STALL_TIMEOUT_S=60

usage() {
  cat <<EOF
Install Atoll $VERSION on this machine, or upgrade to it

Usage: sh install.sh [OPTIONS] [COMMAND]

Commands:
  init [OPTIONS]      Install, then create a cluster that runs sandboxes on gVisor.
                      Takes the options of 'atoll cluster init'
  join [OPTIONS]      Install, then join a cluster. Takes the options of 'atoll node join'
  restore SOURCE      Install, then restore a cluster from a backup file, a directory or an s3:// URL.
                      Takes the options of 'atoll cluster restore'
  download DIR        Save the verified files for an offline installation, and install nothing

Options:
  --from URL|DIR      The location of the release's files [env: ATOLL_DOWNLOAD_URL]
                      Default: this script's directory if it has them${DOWNLOAD_URL:+, or $DOWNLOAD_URL}
  --format FORMAT     deb or tarball. Default: the installed format, or deb on a machine with apt
  --arch ARCH         amd64 or arm64, for 'download'. Default: this machine's architecture
  --with-vm           Include atoll-vm, for the isolation level vm. An installed one is always upgraded
  --allow-downgrade   Replace a newer version
  -h, --help          Print help

Examples:
  sudo sh install.sh init --region eu
  sudo sh install.sh join --token TOKEN --region eu
  sudo sh install.sh restore /var/backups/atoll --passphrase-file passphrase.txt
EOF
}

say() { printf '%s\n' "$*" >&2; }
die() { say "error: $*"; exit 1; }
has() { command -v "$1" >/dev/null; }
has_systemd() { [ -d /run/systemd/system ]; }

choose_source() {
  # In `curl … | sh`, $0 is the shell's name.
  if [ -z "$from" ] && [ -f "$0" ] && [ -f "$(dirname "$0")/SHA256SUMS.sig" ]; then from=$(dirname "$0"); fi
  from=${from:-$DOWNLOAD_URL}
  case $from in
    '') die "this script has no download location; pass --from with the URL or directory of the release's files" ;;
    http://* | https://*) is_remote=yes from=${from%/} ;;
    *) [ -d "$from" ] || die "$from is neither a directory nor an HTTP or HTTPS URL" ;;
  esac
}

choose_files() {
  case ${arch:=$(uname -m)} in
    amd64 | x86_64) arch=amd64 ;;
    arm64 | aarch64) arch=arm64 ;;
    *) die "Atoll runs on amd64 and arm64, and not on $arch" ;;
  esac
  case ${format:=${installed_format:-$(if has apt-get; then echo deb; else echo tarball; fi)}} in
    deb) program=atoll_${VERSION}_$arch.deb snapshot=atoll-base_${VERSION}_$arch.deb ;;
    tarball) program=atoll-$VERSION-linux-$arch.tar.gz snapshot=atoll-base-$VERSION-linux-$arch.tar ;;
    *) die "unknown format '$format'; use deb or tarball" ;;
  esac
  [ -n "$with_vm" ] || { [ "$command" != download ] && [ -e $VM/vmlinux ]; } || return 0
  [ $arch = amd64 ] || die "atoll-vm exists only for amd64; omit --with-vm"
  if [ "$format" = deb ]; then vm=atoll-vm_${VERSION}_$arch.deb; else vm=atoll-vm-$VERSION-linux-$arch.tar.gz; fi
}

inspect_machine() {
  [ "$(uname -s)" = Linux ] || die "a node needs Linux"
  [ "$(id -u)" = 0 ] || die "installing a node requires root; run this script with sudo"
  [ -z "$arch" ] || die "--arch applies only to 'download'"
  [ -z "$command" ] || has_systemd || die "'$command' requires systemd; omit it, and start the node as the manual describes"
  [ ! -e /etc/systemd/system/atoll-runner.service ] ||
    die "an installation from source would shadow this one; remove its files as the manual's Upgrade page describes"
  [ -x $ATOLL ] || return 0
  if dpkg-query --search $ATOLL >/dev/null 2>&1; then installed_format=deb; else installed_format=tarball; fi
  [ "${format:-$installed_format}" = $installed_format ] ||
    die "this machine has Atoll in the $installed_format format, which cannot be changed; omit --format"
  installed_version=$($ATOLL --version | sed 's/^atoll //')
  if [ -z "$allow_downgrade" ] && [ "$(printf '%s\n' "$installed_version" $VERSION | sort -V | tail -n 1)" != $VERSION ]; then
    die "Atoll $installed_version is newer than $VERSION; read the manual's Upgrade page, then pass --allow-downgrade"
  fi
  if has_systemd && systemctl is-active --quiet atoll-node; then was_running=yes; fi
}

# apt_install ARGUMENT…: refreshes the package lists only if that is necessary, because the machine may be offline.
apt_install() {
  [ -n "$is_remote" ] || set -- --no-install-recommends "$@"
  # Cloud images run their own updates at the first boot.
  set -- install --quiet --yes -o DPkg::Lock::Timeout=300 -o Dpkg::Use-Pty=0 -o Dpkg::Options::=--force-confold "$@"
  export DEBIAN_FRONTEND=noninteractive
  apt-get "$@" --download-only >/dev/null 2>&1 || apt-get --quiet update >&2 || true
  apt-get "$@" >&2 || die "apt-get failed; see the messages above. Without a network, install the missing packages first"
}

require_tools() {
  missing=
  for tool in openssl ${is_remote:+curl}; do has "$tool" || missing="$missing $tool"; done
  [ -n "$missing" ] || return 0
  if [ "$command" = download ] || ! has apt-get; then die "install these programs first:$missing"; fi
  # shellcheck disable=SC2086  # These are package names.
  apt_install ca-certificates $missing
}

# fetch FILE: copies a local file too, so that its owner cannot change it after the verification.
fetch() {
  if [ -z "$is_remote" ]; then
    cat "$from/$1" >"$work/$1" || die "cannot copy $1 from $from to $work"
    return
  fi
  curl --fail --silent --show-error --location --retry 3 --connect-timeout $CONNECT_TIMEOUT_S \
    --speed-limit 1 --speed-time $STALL_TIMEOUT_S --output "$work/$1" "$from/$1" ||
    die "cannot download $from/$1. Nothing was installed; check the location, and try again"
}

fetch_checksums() {
  fetch SHA256SUMS
  fetch SHA256SUMS.sig
  printf '%s\n' "$PUBLIC_KEY" >"$work/key.pem"
  openssl dgst -sha256 -verify "$work/key.pem" -signature "$work/SHA256SUMS.sig" "$work/SHA256SUMS" >/dev/null 2>&1 ||
    die "SHA256SUMS from $from is not signed by this release's key. Nothing was installed; do not use these files"
}

# The names contain the version, so another release's signed checksums do not list them.
fetch_verified() {
  expected=$(awk -v name="$1" '$2 == name { print $1 }' "$work/SHA256SUMS")
  [ -n "$expected" ] || die "the release at $from has no $1; use the install.sh that belongs to it, on a supported machine"
  say "Fetching $1"
  fetch "$1"
  [ "$(openssl dgst -sha256 -r "$work/$1" | cut -d' ' -f1)" = "$expected" ] ||
    die "$1 does not match its signed checksum, so it is incomplete or modified. Nothing was installed; download it again"
}

restart_node() {
  [ -n "$was_running" ] || return 0
  # Restarting atoll-sandboxes would terminate the sandboxes. install_node reports a node that does not return.
  for unit in atoll-runner atoll-node; do systemctl restart $unit || say "warning: $unit failed to restart"; done
}

# Starts the node whose data an uninstalled release has left behind.
start_reinstalled_node() {
  if [ -n "$installed_version" ] || [ ! -e /var/lib/atoll/identity/node.pem ] || ! has_systemd; then return 0; fi
  systemctl enable --quiet --now --no-block atoll-runner atoll-node
  say "Starting this machine's existing node. Check it with 'sudo atoll status'."
}

install_debs() {
  apt_install ${allow_downgrade:+--allow-downgrades} "$work/$program" ${snapshot:+"$work/$snapshot"} ${vm:+"$work/$vm"}
  # A node looks for atoll-vm only when it starts, and apt restarts it only for another version.
  if [ -n "$with_vm" ] && [ "$installed_version" = $VERSION ]; then restart_node; fi
}

check_tarball_requirements() {
  missing=
  for tool in tar gzip bash flock cmp find xargs ip iptables nft mke2fs systemd-sysusers systemd-tmpfiles; do
    has $tool || missing="$missing $tool"
  done
  [ -z "$missing" ] || die "install these programs first:$missing"
}

# Unpacks each file beside the file that it replaces, so that a full disk or a power loss cannot truncate an installed
# file. Lists the files' final paths in $work/staged.
stage_tarballs() {
  for file in "$program" $snapshot $vm; do
    tar -tf "$work/$file" | sed 's,^,/,' >>"$work/staged"
    tar -C / --transform "s/\$/$STAGED/" -xf "$work/$file" ||
      die "cannot unpack $file. Nothing was installed; make sure that /usr is writable and has free space, and try again"
  done
  sync --file-system /etc /usr || die "cannot write the new files to the disk. Nothing was installed"
  $ATOLL$STAGED --version >/dev/null ||
    die "the binary does not run on this machine, whose C library may be too old. Nothing was installed"
}

# remove_outdated DIRECTORY: removes the files that this release does not have.
remove_outdated() {
  find "$1" -type f | grep -vxFf "$work/staged" | xargs -d '\n' rm -f
  find "$1" -type d -empty -delete
}

install_tarballs() {
  stage_tarballs
  while read -r path; do mv -f "$path$STAGED" "$path"; done <"$work/staged"
  systemd-sysusers atoll.conf
  systemd-tmpfiles --create atoll.conf
  [ -e /etc/atoll/node.toml ] || cp /etc/atoll/node.toml.example /etc/atoll/node.toml
  if [ -n "$snapshot" ]; then
    # The cache keeps the layers that existing sandboxes use.
    remove_outdated $BASE/image.oci
    $BASE/activate
  fi
  # Running guests have $VM mounted, so only the previous kernel's modules are removed.
  [ -z "$vm" ] || remove_outdated $VM/usr/lib/modules
  sync --file-system /etc /usr
  has_systemd || return 0
  systemctl daemon-reload
  restart_node
}

install_node() {
  # A machine that builds its own default snapshot keeps it.
  if [ -n "$installed_version" ] && [ ! -d $BASE ] && [ -e /var/cache/atoll/base/atoll-base.oci ]; then snapshot=; fi
  [ "$format" = deb ] || check_tarball_requirements
  if [ -n "$vm" ] && [ -z "$is_remote" ] && [ ! -e "$from/$vm" ]; then
    die "$from has no $vm. Nothing was installed; save the release with 'install.sh --with-vm download DIR'"
  fi
  for file in "$program" $snapshot $vm; do fetch_verified "$file"; done
  "install_${format}s"
  if [ -n "$was_running" ] && ! systemctl is-active --quiet atoll-node; then
    die "Atoll $VERSION is installed, but the node did not restart; see 'journalctl -u atoll-node -u atoll-runner'"
  fi
  say "Installed Atoll $VERSION${installed_version:+ in place of $installed_version}."
  [ "$(realpath "$(command -v atoll)")" = $ATOLL ] || say "warning: $(command -v atoll) comes before $ATOLL in PATH"
}

download() {
  for file in "$program" "$snapshot" $vm install.sh; do fetch_verified "$file"; done
  mkdir -p "$1"
  for file in "$program" "$snapshot" $vm install.sh SHA256SUMS SHA256SUMS.sig; do mv "$work/$file" "$1/"; done
  say "Saved the release in $1. Copy that directory to each machine, and run its install.sh."
}

join_cluster() {
  # The command asks before it creates a region.
  if [ -t 1 ] && (: </dev/tty) 2>/dev/null; then input=/dev/tty; else input=/dev/null; fi
  $ATOLL node join --enable "$@" <$input
}

clean_up() {
  [ ! -e "$work/staged" ] || sed "s/\$/$STAGED/" "$work/staged" | xargs -d '\n' rm -f || true
  rm -rf "$work"
}

main() {
  from=${ATOLL_DOWNLOAD_URL:-} format='' arch='' command='' allow_downgrade='' is_remote=''
  installed_format='' installed_version='' was_running='' with_vm='' vm=''
  while [ $# -gt 0 ] && [ -z "$command" ]; do
    case $1:${2:-} in
      --from:?*) from=$2 && shift ;;
      --format:?*) format=$2 && shift ;;
      --arch:?*) arch=$2 && shift ;;
      --with-vm:*) with_vm=yes ;;
      --allow-downgrade:*) allow_downgrade=yes ;;
      -h:* | --help:* | *:-h | *:--help) usage && exit ;;
      init:* | join:* | restore:* | download:*) command=$1 ;;
      --from: | --format: | --arch:) die "$1 needs a value" ;;
      *) die "unknown argument '$1'; see --help" ;;
    esac
    shift
  done
  case $VERSION in @*) die "this is the template of install.sh; use the copy in a release" ;; esac
  [ "$command:$#" != restore:0 ] || die "'restore' needs a backup and --passphrase-file; see --help"
  PATH=$PATH:/usr/sbin:/sbin
  umask 022
  if [ "$command" = download ]; then
    [ $# = 1 ] || die "'download' takes one directory, and options come before it; see --help"
  else
    inspect_machine
  fi
  choose_source
  choose_files
  require_tools
  # /tmp is often too small, because it is kept in memory.
  work=$(mktemp -d "${TMPDIR:-/var/tmp}/atoll-install.XXXXXX")
  trap clean_up EXIT
  trap 'exit 1' HUP INT TERM
  # apt reads packages as another user.
  chmod 755 "$work"
  fetch_checksums
  case $command in
    download) download "$1" ;;
    restore) install_node; $ATOLL cluster restore --enable "$@" ;;
    init) install_node; $ATOLL cluster init --enable "$@" ;;
    join) install_node; join_cluster "$@" ;;
    *) install_node; start_reinstalled_node ;;
  esac
}

# In `curl … | sh`, standard input is the script.
main "$@" </dev/null; }
