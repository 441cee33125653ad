# A sandbox's port has an address of its own, for whoever has the token.
id=$(shared_sandbox)
run "$id" 'mkdir -p /tmp/site && cd /tmp/site && echo seen >index.html && setsid nohup python3 -m http.server 8000 >/dev/null 2>&1 & echo' >/dev/null
preview=$(ask "$api/api/sandbox/$id/ports/8000/preview-url")
url=$(jq -r .url <<<"$preview")
# No name server knows the domain here.
look() { curl -s -m 10 --connect-to ::127.0.0.1:9100 "$@" "$url"; }
until_prints 60 seen look -H "x-daytona-preview-token: $(jq -r .token <<<"$preview")"
[ "$(look)" != seen ] || fail "$url is accessible without credentials"
note "seen at $url"
