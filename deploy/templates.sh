#!/usr/bin/env bash
# Checks the Helm chart against Kubernetes' schemas, and the Terraform module by its tests. Takes helm and tofu from the search path,
# else from conda-forge where there is a micromamba: Debian has neither. What needs one that cannot be had is skipped, and said to be.
set -euo pipefail
. "$(dirname "${BASH_SOURCE[0]}")/lib.sh"
HELM=kubernetes-helm=4.2.0
TOFU=opentofu=1.11.5
# It brings the schemas along, which kubeconform fetches from the internet each time.
VALIDATOR=kubernetes-validate==1.37.0

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# rendered COUNT OPTION…: the chart makes so many objects, and each is valid.
rendered() {
  local said
  helm template atoll "$root/deploy/helm/atoll" "${@:2}" >"$work/objects.yml"
  said=$("$validator/bin/kubernetes-validate" --strict "$work/objects.yml" 2>&1) || die "$said"
  # One whose kind or version is unknown is no error there.
  [ "$(grep -c ' passed for resource ' <<<"$said")" = "$1" ] || die "not $1 valid objects: $said"
}

check_chart() {
  say "helm template"
  validator=$(cache_dir)/${VALIDATOR/==/-}
  if ! "$validator/bin/kubernetes-validate" --version >/dev/null 2>&1; then
    python3 -m venv --clear "$validator"
    "$validator/bin/pip" install --quiet --disable-pip-version-check --no-compile "$VALIDATOR"
  fi
  helm lint --strict --quiet "$root/deploy/helm/atoll"
  rendered 3
  rendered 4 --set founder=one,basePort=9200,nodeSelector.pool=sandboxes,tolerations[0].operator=Exists,resources.limits.memory=8Gi \
    --set ingress.enabled=true,ingress.className=nginx,ingress.tlsSecret=tls,ingress.annotations.a=b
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

if provide helm $HELM; then check_chart; fi
if provide tofu $TOFU; then check_module; fi
