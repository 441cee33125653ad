# Ubuntu has AppArmor restrict who may make user namespaces. The runner is root and not confined: sandboxes start all the same.
restricted=0
for setting in /proc/sys/kernel/apparmor_restrict_unprivileged_*; do
  if [ -e "$setting" ]; then
    echo 1 >"$setting"
    note "$(basename "$setting")"
    restricted=1
  fi
done
id=$(create)
ask -X DELETE "$api/api/sandbox/$id" >/dev/null
[ "$restricted" = 1 ] || skip "this kernel has no AppArmor restriction on user namespaces"
