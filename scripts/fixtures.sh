# Installs the fixtures of the test suites: clients, servers and snapshots. Sourced after deploy/lib.sh.
# Each `with_*` function installs one fixture unless it is cached, and exports the variables that the tests read.
# shellcheck shell=bash disable=SC2154  # deploy/lib.sh sets $root.

# The unmodified clients. docs/reference/compatibility.md lists the same versions.
PYTHON_SDK=daytona==0.226.1
PYTHON_SDK_2='daytona[v0-sdk]==2.24.0'
NODE_SDK=@daytonaio/sdk@0.218.0
NODE_SDK_2=@daytona/sdk@2.24.0
NEWEST_PYTHON_SDK=daytona==0.245.0
NEWEST_NODE_SDK=@daytonaio/sdk@0.230.0
# 0.110.2 is the last version that uses the API's own toolbox routes.
OLDER_PYTHON_SDKS=(daytona==0.150.0 daytona==0.115.2 daytona==0.110.2)
OLDER_PYTHON_SDK_2='daytona[v0-sdk]==2.13.0'
# Mastra and ComputeSDK pin these versions.
OLDER_NODE_SDKS=(@daytonaio/sdk@0.143.0 @daytonaio/sdk@0.192.0)
# E2B's clients, and a framework that uses them. Releases before 2.51 use older routes.
E2B_PYTHON_SDK=(e2b==2.69.0 e2b-code-interpreter==2.11.19 openai-agents==0.30.0)
E2B_DESKTOP_SDK=e2b-desktop==2.7.3
OLDER_E2B_PYTHON_SDK=e2b==2.30.0
E2B_NODE_SDK=(e2b@2.70.0 @e2b/code-interpreter@2.9.1)
OLDER_E2B_NODE_SDK=e2b@2.31.0
# TypeScript, a browser driver, an MCP client, an OpenID Connect provider and a mail server.
NODE_TOOLS=(ts-node@10.9.2 typescript@5.9.3 puppeteer-core@24.10.0 @modelcontextprotocol/sdk@1.29.0
  oidc-provider@8.8.1 smtp-server@3.21.7)
SCHEMATHESIS=schemathesis==4.32.5
INSPECTOR=@modelcontextprotocol/inspector@2.12.0
DASHBOARD_TOOLS=(axe-core@4.14.1 tsx@4.23.16)
# An ACME server, and a DNS server for its challenges.
PEBBLE=(github.com/letsencrypt/pebble/v2/cmd/pebble{,-challtestsrv}@v2.10.3)
VS_CODE_SERVER=openvscode-server=1.96.0
# The SSH library of JetBrains Gateway.
SSHJ=com.hierynomus:sshj:0.41.2
H2SPEC=github.com/summerwind/h2spec/cmd/h2spec@v2.2.1+incompatible
SSH_AUDIT=ssh-audit==3.9.0
GRPC=grpcio==1.86.1
VITE=vite@6.3.5
DJANGO=django==4.2.23
# Agent frameworks and coding agents. The pages in docs/integrations list the same versions.
HARBOR=('harbor[daytona,e2b]==0.26.0' e2b==2.68.1)
INSPECT=(inspect-ai==0.3.298 inspect-sandboxes==0.6.1)
LANGCHAIN=(langchain-daytona==0.0.9 deepagents==0.7.32 langchain-tests==1.1.9)
OPENAI_AGENTS=('openai-agents[daytona]==0.30.0')
CODING_AGENTS=(@openai/codex@0.177.3 @anthropic-ai/claude-code@2.1.358)
PYTEST=(pytest==9.2.0 pytest-asyncio==1.5.0)
UV=uv==0.13.15
# mypy needs the dependencies of sdk/python.
PYTHON_LINTERS=(ruff==0.14.10 mypy==1.19.1 httpx==0.28.1 pydantic==2.14.4)
CARGO_DENY=0.19.0

# cached INSTALLER ARGUMENT…: runs `INSTALLER DIRECTORY ARGUMENT…` unless it has succeeded before, and sets $fixture to
# the directory.
cached() {
  local key
  key=$(printf '%s' "$* $(python3 --version) $(node --version)" | sha256sum | cut -c1-12)
  fixture=$(cache_dir)/fixtures/$key
  [ ! -e "$fixture/complete" ] || return 0
  say "installing ${*:2}"
  rm -rf "$fixture"
  mkdir -p "$fixture"
  "$1" "$fixture" "${@:2}"
  touch "$fixture/complete"
}

pip_install() {
  python3 -m venv "$1"
  "$1/bin/pip" install --quiet --disable-pip-version-check --no-compile "${@:2}"
}

npm_install() {
  mkdir "$1/node"
  (cd "$1/node" && npm init --yes >/dev/null && npm install --silent --no-audit --no-fund "${@:2}")
}

# Unpacks a Debian package without installing it, which would start its service.
unpack_package() (
  cd "$1" || exit
  apt-get -qq download "$2" 2>/dev/null || { apt-get -qq update && apt-get -qq download "$2"; }
  dpkg-deb -x "$2"_*.deb .
  rm "$2"_*.deb
)

# Writes the files of Debian packages to files.tar, which a test unpacks in a sandbox.
archive_packages() {
  local package
  for package in "${@:2}"; do unpack_package "$1" "$package"; done
  tar -C "$1" -cf "$1/files.tar" usr
}

# Writes PostgreSQL and its libraries to files.tar, which a test unpacks in a sandbox as /opt/postgresql.
archive_postgresql() (
  conda_install "$@" --relocate-prefix /opt/postgresql --always-copy
  cd "$1/conda" || exit
  strip lib/libstdc++.so.6
  { ls -d bin/{initdb,pg_ctl,postgres,psql} lib/{dict_snowball,plpgsql}.so share
    ldd bin/{postgres,psql} | sed -n "s,.* => $1/.*/\([^ /]*\) .*,lib/\1,p" | sort -u
  } | tar --dereference --exclude={doc,info,locale,man,terminfo} --transform 's,^,opt/postgresql/,' -cf ../files.tar -T -
  rm -r "$1/conda"
)

# Downloads a Maven artifact and its dependencies.
maven_install() (
  cd "$1" || exit
  mvn --quiet --batch-mode dependency:copy -Dartifact="$2" -DoutputDirectory=.
  mvn --quiet --batch-mode dependency:copy -Dartifact="$2:pom" -DoutputDirectory=.
  mvn --quiet --batch-mode --file ./*.pom dependency:copy-dependencies -DincludeScope=runtime -DoutputDirectory=.
)

# Installs an npm package and a Python package as plain files, which a test copies into a sandbox.
frameworks_install() {
  npm_install "$1" "$2"
  pip_install "$1/pip" --target "$1/python" "$3"
  rm -r "$1/pip"
}

conda_install() {
  micromamba create --quiet --yes --prefix "$1/conda" --override-channels --channel conda-forge "${@:2}" >&2
}

# Like pip_install, but with Python 3.12 or later, which Debian 12 lacks. uv downloads one if it finds none.
uv_install() {
  "$uv" --quiet --system-certs venv --python '>=3.12' "$1"
  "$uv" --quiet --system-certs pip install --python "$1" "${@:2}"
}

# debian_image DIRECTORY RELEASE PACKAGES: writes image.tar, in the format of `docker save`.
debian_image() (
  cd "$1" || exit
  # shellcheck disable=SC2016  # apt expands these fields.
  mirror=$(apt-get indextargets --format '$(SITE)' 'Label: Debian' | sed -n 1p)
  debootstrap --variant=minbase --include="$3" "$2" rootfs ${mirror:+"$mirror"} >debootstrap.log ||
    die "debootstrap failed; see $1/debootstrap.log"
  tar --numeric-owner --exclude='*.deb' --exclude='./dev/*' --exclude='./var/lib/apt/lists/*' -C rootfs -cf layer.tar .
  jq --null-input --arg architecture "$(dpkg --print-architecture)" --arg layer "$(sha256sum layer.tar | cut -c1-64)" \
    '{$architecture, os: "linux", config: {}, rootfs: {type: "layers", diff_ids: ["sha256:" + $layer]}}' >config.json
  echo '[{"Config": "config.json", "Layers": ["layer.tar"]}]' >manifest.json
  tar --remove-files -cf image.tar manifest.json config.json layer.tar
  rm -rf --one-file-system rootfs
)

# debian_machine DIRECTORY RELEASE PACKAGE…: writes root.tar, a minimal Debian with systemd. The packages are in apt's
# cache but not installed, so that a machine without a network can install them.
debian_machine() (
  . "$root/deploy/base/debian.sh"
  umask 022
  log=$1/install.log
  mkdir "$1/root"
  create_rootfs "$2" "$1/root"
  install_in_rootfs "$1/root" systemd dbus
  rm "$1"/root/var/cache/apt/archives/*.deb
  install_in_rootfs "$1/root" --download-only --install-recommends "${@:3}"
  tar --numeric-owner --exclude='./dev/*' -C "$1/root" -cf "$1/root.tar" .
  rm -rf --one-file-system "$1/root"
)

# released_packages DIRECTORY COMMIT: packs an earlier release's binary with that release's own script.
released_packages() {
  local released
  released=$("$root/scripts/released.sh" "$2")
  mkdir "$1/source"
  git -C "$root" archive "$2" | tar -x -C "$1/source"
  DPKG_DEB_COMPRESSOR_LEVEL=0 "$1/source/deploy/package.sh" --up-to program --binary "$released/target/release/atoll" \
    --out "$1/packages" >/dev/null
  rm -r "$1/source"
}

# download_for_snapshot DIRECTORY IMAGE PACKAGE…: writes apt.tar, with the package lists and the packages that apt needs
# in that image. Unpacked in a sandbox's /var, it lets apt install them offline.
download_for_snapshot() (
  cd "$1" || exit
  tar -xf "$(cache_dir)/base/${2#*:}.tar" ./etc/apt ./var/lib/dpkg/status
  mkdir -p var/lib/apt/lists/partial var/cache/apt/archives/partial
  # This reads the image's configuration instead of the host's.
  echo "Dir \"$PWD\"; Dir::State::status \"$PWD/var/lib/dpkg/status\"; APT::Sandbox::User root;" >apt.conf
  apt-config dump Acquire::http::Proxy Acquire::https::Proxy >>apt.conf
  export APT_CONFIG=$PWD/apt.conf
  apt-get -qq --error-on=any update
  apt-get -qq --download-only install default-jre-headless
  apt-get -qq --download-only --no-install-recommends install "${@:3}"
  tar -C var -cf apt.tar lib/apt/lists cache/apt/archives
  rm -r etc var
)

# with_snapshot [VARIANT]: deploy/base/build.sh lists the variants.
with_snapshot() {
  install_packages "${BASE_PACKAGES[@]}" "${RUNTIME_PACKAGES[@]}" busybox-static fuse3 jq openssh-client procps
  ATOLL_BASE_DOCKER=skip deploy/base/build.sh "${1:-base}" >/dev/null
}

with_toolchain_packages() {
  local image packages
  image=$(ATOLL_BASE_DOCKER=skip deploy/base/build.sh)
  mapfile -t packages <node/tests/toolchains/packages.txt
  cached download_for_snapshot "$image" "${packages[@]}"
  export ATOLL_TOOLCHAIN_PACKAGES=$fixture/apt.tar
}

with_registry_tools() {
  install_packages skopeo apache2-utils
  cached unpack_package docker-registry
  PATH=$fixture/usr/bin:$PATH
}

# ATOLL_CHROMIUM may name the browser. Ubuntu has Chromium only as a snap, which cannot read the tests' files.
with_browser() {
  [ -n "${ATOLL_CHROMIUM:-}" ] || ATOLL_CHROMIUM=$(type -ap chromium google-chrome | sed '\,^/snap/,d' | sed -n 1p) || true
  if [ -z "$ATOLL_CHROMIUM" ]; then
    ! grep -qi '^ID.*ubuntu' /etc/os-release || die "the tests need a browser; install Google Chrome, or set ATOLL_CHROMIUM"
    install_packages chromium
    ATOLL_CHROMIUM=/usr/bin/chromium
  fi
  export ATOLL_CHROMIUM
}

# The programs that the daemon's and the SSH server's tests run on the host.
with_toolbox_programs() {
  install_packages openssh-sftp-server python3-ipython python3-matplotlib python3-pylsp node-typescript strace
  command -v typescript-language-server >/dev/null || deploy/base/typescript-server.sh /
}

with_pinned_sdks() {
  cached pip_install "$PYTHON_SDK"
  export ATOLL_PYTHON=$fixture/bin/python
  cached pip_install "$PYTHON_SDK_2"
  export ATOLL_SECOND_PYTHONS=$fixture/bin/python
  cached npm_install "$NODE_SDK" "${NODE_TOOLS[@]}"
  export ATOLL_NODE_MODULES=$fixture/node/node_modules
}

with_all_sdks() {
  local sdk
  with_pinned_sdks
  export ATOLL_OLDER_PYTHONS=
  for sdk in "${OLDER_PYTHON_SDKS[@]}"; do
    cached pip_install "$sdk"
    ATOLL_OLDER_PYTHONS+=" $fixture/bin/python"
  done
  cached pip_install "$NEWEST_PYTHON_SDK"
  export ATOLL_NEWEST_PYTHON=$fixture/bin/python
  cached pip_install "$OLDER_PYTHON_SDK_2"
  ATOLL_SECOND_PYTHONS+=" $fixture/bin/python"
  cached npm_install "$NEWEST_NODE_SDK" "${NODE_TOOLS[@]}"
  export ATOLL_NODE_MODULES=$fixture/node/node_modules
}

with_node_22() {
  export ATOLL_NODE_22=node
  [ "$(node --print 'parseInt(process.versions.node)')" -lt 22 ] || return 0
  command -v micromamba >/dev/null || die "the newest JavaScript SDKs need Node.js 22, or micromamba to install it"
  cached conda_install nodejs=22
  ATOLL_NODE_22=$fixture/conda/bin/node
}

with_node_sdk_2() {
  with_node_22
  cached npm_install "$NODE_SDK_2"
  export ATOLL_SECOND_NODE_MODULES=$fixture/node/node_modules
}

with_older_node_sdks() {
  local sdk
  export ATOLL_OLDER_NODE_MODULES=
  for sdk in "${OLDER_NODE_SDKS[@]}"; do
    cached npm_install "$sdk"
    ATOLL_OLDER_NODE_MODULES+=${ATOLL_OLDER_NODE_MODULES:+:}$fixture/node/node_modules
  done
}

with_e2b_python_sdk() {
  cached pip_install "${E2B_PYTHON_SDK[@]}"
  export ATOLL_E2B_PYTHON=$fixture/bin/python
}

with_e2b_desktop_sdk() {
  cached pip_install "${E2B_PYTHON_SDK[0]}" "$E2B_DESKTOP_SDK"
  export ATOLL_E2B_DESKTOP_PYTHON=$fixture/bin/python
}

# One interpreter with both Python SDKs.
with_soak_sdks() {
  cached pip_install "$PYTHON_SDK" "${E2B_PYTHON_SDK[0]}"
  export ATOLL_SOAK_PYTHON=$fixture/bin/python
}

with_e2b_sdks() {
  with_e2b_python_sdk
  cached pip_install "$OLDER_E2B_PYTHON_SDK"
  export ATOLL_OLDER_E2B_PYTHON=$fixture/bin/python
  cached npm_install "$OLDER_E2B_NODE_SDK"
  export ATOLL_OLDER_E2B_NODE_MODULES=$fixture/node/node_modules
  cached npm_install "${E2B_NODE_SDK[@]}"
  export ATOLL_E2B_NODE_MODULES=$fixture/node/node_modules
  with_node_22
  export ATOLL_E2B_NODE=$ATOLL_NODE_22
}

with_schemathesis() {
  cached pip_install "$SCHEMATHESIS"
  export ATOLL_SCHEMATHESIS=$fixture/bin/schemathesis
}

with_grpc() {
  cached pip_install "$GRPC"
  export ATOLL_GRPC_PYTHON=$fixture/bin/python
}

unpack_prometheus() {
  unpack_package "$@"
  # Debian 13 packages promtool separately.
  [ -x "$1/usr/bin/promtool" ] || unpack_package "$1" promtool
}
with_prometheus() {
  cached unpack_prometheus prometheus
  export ATOLL_PROMETHEUS=$fixture/usr/bin
}

with_pebble() {
  cached build_with_go "${PEBBLE[@]}"
  export ATOLL_PEBBLE=$fixture
}

# Both are only unpacked, because installing them would start a service on the host.
with_unbound_and_haproxy() {
  local libraries
  cached unpack_package unbound
  export ATOLL_UNBOUND=$fixture/usr/sbin/unbound
  cached unpack_package haproxy
  export ATOLL_HAPROXY=$fixture/usr/sbin/haproxy
  # Their names differ between Debian releases.
  mapfile -t libraries < <(apt-cache depends unbound haproxy | awk '$1 == "Depends:" && $2 ~ /^lib/ { print $2 }')
  install_packages bind9-dnsutils openssh-client "${libraries[@]}"
}

# Debian 12's rclone is too old for Google Cloud Storage.
install_rclone() { micromamba create --quiet --yes --prefix "$1/local" --override-channels --channel conda-forge "$2"; }
with_new_rclone() {
  command -v micromamba >/dev/null || return 0
  cached install_rclone rclone=1.73.3
  export ATOLL_NEW_RCLONE=$fixture
}

with_gvisor() {
  local build
  build=$(deploy/gvisor.sh --cached)
  PATH=$build:$PATH
}

with_docker() {
  start_docker
  with_snapshot base
  # Imports the base snapshot into Docker Engine.
  deploy/base/build.sh >/dev/null
}

with_desktop_programs() {
  local packages
  mapfile -t packages <deploy/base/desktop.txt
  install_packages "${packages[@]}"
}

with_editors() {
  local server
  command -v mvn >/dev/null || install_packages maven
  command -v javac >/dev/null || install_packages default-jdk-headless
  cached maven_install "$SSHJ"
  export ATOLL_SSHJ=$fixture
  # In a subshell, because the package puts its own Node.js on the PATH.
  server=$(provide openvscode-server "$VS_CODE_SERVER" && command -v openvscode-server) ||
    die "the VS Code test needs micromamba to install $VS_CODE_SERVER"
  export ATOLL_VS_CODE_SERVER=${server%/bin/*}
}

with_protocol_checkers() {
  cached build_with_go "$H2SPEC"
  export ATOLL_H2SPEC=$fixture/h2spec
  cached pip_install "$SSH_AUDIT"
  export ATOLL_SSH_AUDIT=$fixture/bin/ssh-audit
}

with_frameworks() {
  cached frameworks_install "$VITE" "$DJANGO"
  export ATOLL_FRAMEWORKS=$fixture
}

with_integrations() {
  local uv common=("$NEWEST_PYTHON_SDK" "${PYTEST[@]}")
  cached pip_install "$UV"
  uv=$fixture/bin/uv
  if command -v micromamba >/dev/null && ! "$uv" python find '>=3.12' >/dev/null 2>&1; then
    cached conda_install python=3.12
    local PATH=$PATH:$fixture/conda/bin
  fi
  cached uv_install "${HARBOR[@]}" "${common[@]}"
  export ATOLL_HARBOR=$fixture
  cached uv_install "${INSPECT[@]}" "${common[@]}"
  export ATOLL_INSPECT=$fixture
  cached uv_install "${LANGCHAIN[@]}" "${common[@]}"
  export ATOLL_LANGCHAIN=$fixture
  cached uv_install "${OPENAI_AGENTS[@]}" "${common[@]}"
  export ATOLL_OPENAI_AGENTS=$fixture
  cached npm_install "${CODING_AGENTS[@]}"
  export ATOLL_CODING_AGENTS=$fixture/node/node_modules
  cached archive_packages bubblewrap strace libunwind8
  export ATOLL_LINUX_TOOLS=$fixture/files.tar
  # Harbor needs Compose 2, which Debian 12 lacks.
  cached debian_image trixie docker.io,docker-cli,docker-buildx,docker-compose,iptables,busybox-static,bash-static
  export ATOLL_DOCKER_IMAGE=$fixture/image.tar
}

# The MCP Inspector needs Node.js 20. With an older version its test is reported as skipped.
with_inspector() {
  [ "$(node --print 'parseInt(process.versions.node)')" -ge 20 ] || return 0
  cached npm_install "$INSPECTOR"
  export ATOLL_INSPECTOR=$fixture/node/node_modules/.bin/mcp-inspector
}

with_dashboard_tools() {
  cached npm_install "${DASHBOARD_TOOLS[@]}"
  export ATOLL_DASHBOARD_TOOLS=$fixture/node/node_modules
}

with_postgresql() {
  command -v micromamba >/dev/null || die "install micromamba, which provides PostgreSQL for this suite"
  cached archive_postgresql postgresql=17
  export ATOLL_POSTGRESQL=$fixture/files.tar
}

with_debian_machines() {
  local packages=(ca-certificates curl e2fsprogs iproute2 iptables iputils-ping nftables openssl rclone sudo)
  install_packages "${BASE_PACKAGES[@]}" binutils dpkg-dev e2fsprogs iproute2 openssl xz-utils
  cached debian_machine bookworm "${packages[@]}"
  export ATOLL_DEBIAN_12=$fixture/root.tar
  cached debian_machine trixie "${packages[@]}"
  export ATOLL_DEBIAN_13=$fixture/root.tar
}

# with_released_packages COMMIT…
with_released_packages() {
  local release
  export ATOLL_RELEASED_PACKAGES=
  for release in "$@"; do
    cached released_packages "$release"
    ATOLL_RELEASED_PACKAGES+=${ATOLL_RELEASED_PACKAGES:+ }$fixture/packages
  done
}

with_linters() {
  install_packages shellcheck
  cached pip_install "${PYTHON_LINTERS[@]}"
  export ATOLL_PYTHON_LINTERS=$fixture/bin
  if command -v micromamba >/dev/null; then provide cargo-deny "cargo-deny=$CARGO_DENY"; fi
  # An optimized build would take longer to compile than it saves.
  command -v cargo-deny >/dev/null || cargo install --locked --debug "cargo-deny@$CARGO_DENY"
}
