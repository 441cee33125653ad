# The version, signing key and download location of a release. Sourced after deploy/lib.sh.
# shellcheck shell=bash disable=SC2154  # deploy/lib.sh sets $root.

release_version() { sed -n 's/^version = "\(.*\)"$/\1/p' "$root/Cargo.toml" | head -n 1; }

# public_key_of KEY DIRECTORY: prints the public key, unless the private key could be committed or published.
public_key_of() {
  local public_key
  [ -r "$1" ] || die "cannot read the signing key $1; docs/internals/releasing.md explains how to create one"
  case $1 in
    "$(realpath "$root")"/* | "$2"/*) die "keep the signing key outside the repository and the release's directory" ;;
  esac
  public_key=$(openssl pkey -in "$1" -pubout) || die "$1 is not a private key in PEM format"
  [[ $(openssl pkey -pubin -noout -text <<<"$public_key") = *prime256v1* ]] || die "$1 is not an ECDSA P-256 key"
  echo "$public_key"
}

# The URL becomes a quoted string in install.sh.
check_download_url() {
  [[ $1 =~ ^(https?://[][A-Za-z0-9._~:/%+=@-]+)?$ ]] ||
    die "the download URL must be an HTTP or HTTPS URL without a query, quotes or spaces, and not '$1'"
}
