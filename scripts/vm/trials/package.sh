# The Debian packages: a sandbox outlives their upgrade, its data outlive the removal, and nothing outlives the purge. On a machine of its own.
package=$(echo /srv/atoll/released/atoll_*.deb) base=$(echo /srv/atoll/released/atoll-base_*.deb)
traces() {
  ip -o link | cut -d: -f2
  nft list tables | grep -v ' filter$' || true
  iptables -S
  losetup --list --noheadings
  lsns --type net --noheadings --output NS
  grep -o ' /[^ ]*atoll[^ ]*' /proc/self/mountinfo | grep -v /srv/atoll || true
  find / -xdev -not -path '/root/*' -name '*atoll*' -not -path /srv/atoll
  find /sys/fs/cgroup -name '*atoll*'
  getent passwd atoll || true
  getent group atoll || true
  pgrep -a atoll || true
}
# As of another node, which is none of the package's business.
ip link add atl00000000 type bridge && nft add table inet atoll_0000000000000000
rm -r /var/cache/atoll && traces >/root/before

dpkg -i "$package" "$base"
[ "$(systemctl is-active atoll-node atoll-runner | sort -u)" = inactive ] || fail "a service started without a cluster"
atoll cluster init --enable --isolation shared-kernel >/root/key || fail "cluster init --enable"
note "installed"
id=$(create)
run "$id" 'echo kept >/home/daytona/note; setsid nohup sleep 7777 >/dev/null 2>&1 & echo' >/dev/null
pid=$(run "$id" 'pgrep -x sleep')

dpkg-deb --raw-extract "$package" /root/next
dpkg-deb --raw-extract "$base" /root/next-base
# Another image: the same layer, with one more variable.
(
  cd /root/next-base/usr/lib/atoll-base/image.oci
  # changed DESCRIPTOR FILTER: replaces that blob, and prints the new one's descriptor.
  changed() {
    local old digest
    old=blobs/$(jq -r .digest <<<"$1" | tr : /)
    jq -cj "$2" "$old" >new && rm "$old"
    digest=$(sha256sum <new | cut -d' ' -f1)
    jq -c ". + {digest: \"sha256:$digest\", size: $(stat -c %s new)}" <<<"$1"
    mv new "blobs/sha256/$digest"
  }
  manifest=$(jq -c '.manifests[0]' index.json)
  config=$(changed "$(jq -c .config "blobs/$(jq -r .digest <<<"$manifest" | tr : /)")" '.config.Env += ["RELEASE=next"]')
  jq -c ".manifests[0] = $(changed "$manifest" ".config = $config")" index.json >new-index && mv new-index index.json
)
for tree in /root/next /root/next-base; do
  sed -i 's/^Version: .*/&.1/' $tree/DEBIAN/control
  dpkg-deb --build -Znone $tree $tree.deb >/dev/null
done
dpkg -i /root/next-base.deb /root/next.deb
for unit in atoll-runner atoll-node; do
  [ "$(readlink "/proc/$(systemctl show --property MainPID --value $unit)/exe")" = /usr/bin/atoll ] || fail "$unit still runs the old binary"
done
until_prints 60 "$pid" run "$id" 'pgrep -x sleep'
note "upgraded: the process is still running"
until_prints 60 next run "$(create)" 'echo $RELEASE'
note "new sandboxes use the new snapshot"

dpkg --remove atoll
[ -z "$(pgrep atoll)" ] || fail "processes are still running: $(pgrep -a atoll)"
dpkg -i "$package"
until_prints 120 active systemctl is-active atoll-node
until_prints 120 error field "$id" .state
ask -X POST "$api/api/sandbox/$id/start" >/dev/null
until_prints 120 kept run "$id" 'cat /home/daytona/note'
note "reinstalled: the files are intact"

dpkg --purge atoll atoll-base
sleep 1
traces >/root/after
diff /root/before /root/after || fail "the purge left the items above behind"
note "purged without a trace"
