#!/usr/bin/env bash
# Completes a release's directory: writes install.sh and the public key, and signs the checksums of all files.
#
#   deploy/release/sign.sh KEY DIRECTORY [DOWNLOAD_URL]
#
# KEY is an ECDSA P-256 private key in PEM format. DOWNLOAD_URL is where the directory's files will be published.
set -euo pipefail
# shellcheck source=deploy/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../lib.sh"
. "$root/deploy/release/settings.sh"
[ $# = 2 ] || [ $# = 3 ] || die "usage: $0 KEY DIRECTORY [DOWNLOAD_URL]"
key=$(realpath -m "$1") directory=$(realpath -e "$2") url=${3:-}

check_download_url "$url"
public_key=$(public_key_of "$key" "$directory")
version=$(release_version)
cd "$directory"
compgen -G "atoll_${version}_*.deb" >/dev/null || die "$directory has no package of Atoll $version"

script=$(<"$root/deploy/release/install.sh")
script=${script/@VERSION@/"$version"}
script=${script/@DOWNLOAD_URL@/"$url"}
script=${script/@PUBLIC_KEY@/"$public_key"}
echo "$script" >install.sh
chmod 755 install.sh
echo "$public_key" >atoll-release.pub

rm -f SHA256SUMS SHA256SUMS.sig
checksums=$(find . -maxdepth 1 -type f -printf '%P\0' | LC_ALL=C sort -z | xargs -0 sha256sum --)
echo "$checksums" >SHA256SUMS
openssl dgst -sha256 -sign "$key" -out SHA256SUMS.sig SHA256SUMS
openssl dgst -sha256 -verify atoll-release.pub -signature SHA256SUMS.sig SHA256SUMS >/dev/null
# pip writes wheels that only their owner can read.
chmod a+r -- *
