# `atoll doctor` fails while the firewall blocks sandboxes. After the commands that it prints, its test sandbox works.
# shellcheck shell=bash disable=SC2154
doctor() { atoll doctor --config /etc/atoll/node.toml >/root/doctor.log 2>&1; }
reports() { grep -q "$1" /root/doctor.log || fail "doctor did not print '$1': $(cat /root/doctor.log)"; }

if doctor; then fail "doctor passed behind a closed firewall: $(cat /root/doctor.log)"; fi
cat /root/doctor.log
reports "$host_firewall"
# shellcheck disable=SC2016  # The backticks enclose the commands.
grep -oE '`(nft|firewall-cmd) [^`]*`' /root/doctor.log | tr -d '`' | bash -e || fail "a command from doctor failed"
if [ "$host_firewall" = nftables ]; then nft list table inet filter >/etc/nftables.conf; fi

doctor || fail "doctor still fails: $(cat /root/doctor.log)"
cat /root/doctor.log
reports '^ok .*a test sandbox .* resolved a name'
reports '^ok .*by write tracking'
case $host_images in
  lazy) reports '^ok .*loaded lazily' ;;
  unpacked) reports '^note .*unpacked in full.*the kernel is too old' ;;
esac
if grep -E "$host_firewall|AppArmor" /root/doctor.log; then fail "doctor reports a problem that this host does not have"; fi
