install_from /srv/atoll
[ "$(systemctl is-active atoll-sandboxes atoll-runner atoll-node | sort -u)" = active ] || fail "not every unit is active"
