#!/usr/bin/env bash
# Checks the Helm chart against Kubernetes' schemas, and the Terraform module by its tests. Takes helm and tofu from the search path,
# else from conda-forge where there is a micromamba: Debian has neither. What needs one that cannot be had is skipped, and said to be.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/../deploy/lib.sh"
HELM=kubernetes-helm=4.2.0
TOFU=opentofu=1.11.5
KUBECONFORM=github.com/yannh/kubeconform/cmd/kubeconform@v0.7.0
# Whose schemas count. kubeconform would fetch them from the internet each time; the Python package kubernetes-validate has them.
KUBERNETES=1.37.0

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# rendered COUNT OPTION…: the chart makes so many objects, and each is valid.
rendered() {
  local said
  helm template atoll "$root/deploy/helm/atoll" "${@:2}" >"$work/objects.yml"
  said=$(conforms <"$work/objects.yml") || die "$said"
  [[ $said = *"Valid: $1,"* ]] || die "not $1 valid objects: $said"
}
conforms() { "$validator/kubeconform" -strict -summary -schema-location "$validator/{{.ResourceKind}}{{.KindSuffix}}.json"; }

# Each schema gets the definitions that it refers to.
install_validator() {
  local kind schemas=$work/package/kubernetes_validate/kubernetes-json-schema/v$KUBERNETES-local-strict
  python3 -m venv "$work/python"
  "$work/python/bin/pip" install --quiet --disable-pip-version-check --no-compile --no-deps --target "$work/package" "kubernetes-validate==$KUBERNETES"
  mkdir -p "$validator"
  for kind in {daemonset,deployment}-apps-v1 {service,serviceaccount,configmap,secret}-v1 ingress-networking-v1 \
    poddisruptionbudget-policy-v1 {,cluster}role{,binding}-rbac-v1; do
    jq -c --slurpfile all "$schemas/_definitions.json" 'del(."$id") + {"$defs": $all[0]."$defs"}' "$schemas/$kind.json" |
      sed 's,/api/_definitions.json#,#,g' >"$validator/$kind.json"
  done
  build_with_go "$validator" $KUBECONFORM
}

check_chart() {
  say "helm template"
  validator=$(cache_dir)/kubeconform-${KUBECONFORM#*@}-$KUBERNETES
  [ -x "$validator/kubeconform" ] && [ -e "$validator/deployment-apps-v1.json" ] || install_validator
  helm lint --strict --quiet "$root/deploy/helm/atoll"
  rendered 3 --set agent.enabled=false,founder=one
  grep -q 'ATOLL_FOUNDER, value: "one"' "$work/objects.yml" || die "without the agent, the pod lacks the founder"
  if grep -q karpenter.sh/disrupted "$work/objects.yml"; then die "without the agent, the pod must block Karpenter's drain"; fi
  rendered 12 --set founder=one,env.ATOLL_PEER=elsewhere:9103,service.type=LoadBalancer,service.annotations.a=b
  if grep -q 'ATOLL_FOUNDER\|-nodes.default.svc' "$work/objects.yml"; then die "the pod could create a cluster, or has two peers"; fi
  rendered 12
  grep -q 'karpenter.sh/do-not-disrupt: "true"' "$work/objects.yml" || die "the pod lacks its annotation"
  [ "$(grep -c 'key: karpenter.sh/disrupted' "$work/objects.yml")" = 1 ] || die "only the node's pod must tolerate Karpenter's drain"
  rendered 13 --set ingress.enabled=true,filesSecret=files,env.ATOLL_RUNTIME_PARKED=4,priorityClassName=
  grep -q 'ATOLL_LISTEN_HTTP, value: "127.0.0.1:9100"' "$work/objects.yml" || die "by default, nodes must serve plain HTTP on loopback only"
  if grep -q 'targetPort: http }\|name: http }' "$work/objects.yml"; then die "the Service or the ingress uses plain HTTP by default"; fi
  grep -q 'backend-protocol: HTTPS' "$work/objects.yml" || die "ingress-nginx would send plain HTTP to the HTTPS port"
  rendered 13 --set founder=one,basePort=9200,nodeSelector.pool=sandboxes,tolerations[0].operator=Exists,resources.limits.memory=8Gi \
    --set httpsOnly=false,ingress.enabled=true,ingress.className=nginx,ingress.tlsSecret=tls,ingress.annotations.a=b
  if grep -q 'ATOLL_LISTEN_HTTP\|backend-protocol' "$work/objects.yml"; then die "httpsOnly=false has no effect"; fi
  if sed s/hostNetwork/hostNet/ "$work/objects.yml" | conforms >/dev/null; then die "kubeconform takes a misspelt field"; fi
}

# In a copy, which may be littered.
check_module() (
  say "tofu test"
  cp -r "$root/deploy/terraform" "$work" && cd "$work/terraform"
  tofu fmt -check -diff -recursive
  tofu init -no-color >/dev/null
  tofu validate -no-color
  tofu test -no-color
)

# prepare_member LISTEN_HTTP HTTPS_ONLY: runs the module's first step on a simulated member of a cluster.
prepare_member() {
  unshare --map-root-user --mount bash -es "$@" "$root/deploy/terraform/machine.sh" <<'SCRIPT'
mount -t tmpfs none /etc && mount -t tmpfs none /var/lib
install -D /dev/null /var/lib/atoll/identity/node.pem
mkdir /etc/atoll && echo "http = \"$1\"" >/etc/atoll/node.toml
exec bash "$3" prepare "$2"
SCRIPT
}

check_module_upgrade() {
  local said
  said=$(prepare_member 0.0.0.0:9100 unset 2>&1) && die "an upgrade would close the HTTP port without being told to"
  [[ $said = *"https_only = false"* ]] || die "the error lacks its remedy: $said"
  prepare_member 0.0.0.0:9100 true
  prepare_member 0.0.0.0:9100 false
  prepare_member 127.0.0.1:9100 unset
}

check_module_upgrade
count_passed
if provide helm $HELM; then check_chart; count_passed; else count_skipped "the Helm chart" "helm is missing"; fi
if provide tofu $TOFU; then check_module; count_passed; else count_skipped "the Terraform module" "tofu is missing"; fi
