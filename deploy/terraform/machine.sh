#!/bin/bash
# What cluster.sh has root do on a machine. The package and the configuration that it is to have lie beside this file.
# Keys and tokens come on standard input, where other users do not see them.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
READY_WITHIN_S=180
config=/etc/atoll/node.toml
first_key=/var/lib/atoll.runner/first-key
export DEBIAN_FRONTEND=noninteractive

is_member() { [ -e /var/lib/atoll/identity/node.pem ]; }
serves_plain_http() { grep -q '^http = "0.0.0.0' $config; }

# By its content: two builds may have one version. A node that runs is restarted by it.
install_package() {
  local sum
  sum=$(sha256sum <atoll.deb)
  [ "$sum" = "$(cat installed 2>/dev/null)" ] && return
  apt-get -qq update
  apt-get -qq -o DPkg::Lock::Timeout=300 -o Dpkg::Use-Pty=0 -o Dpkg::Options::=--force-confold install -y --reinstall --allow-downgrades ./atoll.deb
  echo "$sum" >installed
}

# prepare HTTPS_ONLY
prepare() {
  if [ "$1" = unset ] && is_member && serves_plain_http; then
    echo "error: $(hostname) accepts API keys over plain HTTP, which is no longer the default." \
      "Set https_only = true once its clients use HTTPS, or https_only = false to keep plain HTTP" >&2
    exit 1
  fi
  # It may be setting up apt. Whether all went well there is not ours to judge.
  if command -v cloud-init >/dev/null; then cloud-init status --wait >/dev/null || true; fi
  is_member && return
  install_package
  install -m 644 node.toml $config
  # The machine may have come with the package atoll-base.
  [ -e /var/cache/atoll/base/atoll-base.oci ] && return
  apt-get -qq -o DPkg::Lock::Timeout=300 -o Dpkg::Use-Pty=0 install -y --no-install-recommends debootstrap npm
  /usr/share/atoll/deploy/base/build.sh
}

standing() { if is_member; then echo member; else echo newcomer; fi; }

found() {
  (umask 077 && atoll cluster init --region "$1" --config $config >$first_key)
  echo "The administrator's key is in $first_key on $(sed -n 's/^name = //p' $config | head -n 1)"
}

# Prints none where there is no key.
token() {
  local key
  read -r key
  [ -n "$key" ] || key=$(cat $first_key 2>/dev/null) || return 0
  # The join command on standard error contains the token, which must stay out of Terraform's log.
  { DAYTONA_API_KEY=$key atoll cluster token create --api-url "http://127.0.0.1:$1/api" 2>&1 >&3 | sed '/^On the new machine/,$d' >&2; } 3>&1
}

join() {
  local token
  read -r token
  ATOLL_JOIN_TOKEN=$token atoll node join --no-start --region "$1" --peer "$2" --config $config
}

# A node that has both already is left alone. One that does not get ready fails the step, and so spares the next machines.
run() {
  install_package
  if ! cmp -s node.toml $config; then
    install -m 644 node.toml $config
    systemctl restart --no-block atoll-runner atoll-node
    while [ -n "$(systemctl list-jobs --no-legend 'atoll-*')" ]; do wait_a_little; done
  fi
  systemctl enable --quiet --now --no-block atoll-runner atoll-node
  until is_ready "$1" 2>/dev/null; do wait_a_little; done
  echo "The API is at $(sed -n 's,^https = "\(https://.*\)",\1,p' $config)/api, and its CA certificate is in /var/lib/atoll/ca.pem"
  if serves_plain_http; then echo "warning: port $1 serves unencrypted HTTP; set https_only = true" >&2; fi
}

# Without curl, which not every machine has.
is_ready() (
  exec 3<>"/dev/tcp/127.0.0.1/$1"
  printf 'GET /api/health/ready HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n' >&3
  read -r -t 10 _ status _ <&3 && [ "$status" = 200 ]
)

wait_a_little() {
  : "${deadline:=$((SECONDS + READY_WITHIN_S))}"
  if [ $SECONDS -ge "$deadline" ]; then
    journalctl --no-pager --lines 20 --unit atoll-runner --unit atoll-node >&2
    echo "error: the node on $(hostname) does not get ready" >&2
    exit 1
  fi
  sleep 1
}

"$@"
