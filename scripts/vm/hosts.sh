# The hosts of the matrix. Both have cgroup v2, AppArmor, and a `noexec` file system for Atoll's directories.
# shellcheck shell=bash disable=SC2034  # The scripts that source this file use the variables.

HOSTS=(bookworm trixie)

# describe_host SUITE: sets the host_* variables, which the trials also get.
describe_host() {
  case $1 in
    bookworm) host_file_system=xfs host_firewall=nftables host_images=unpacked host_kernel_arguments= ;;
    trixie) host_file_system=btrfs host_firewall=firewalld host_images=lazy host_kernel_arguments=ipv6.disable=1 ;;
    *) echo "unknown suite $1; use one of: ${HOSTS[*]}" >&2 && return 1 ;;
  esac
}
