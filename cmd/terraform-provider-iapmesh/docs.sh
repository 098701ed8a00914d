#!/usr/bin/env bash
# docs.sh TOOLS DIRECTORY generates the Terraform provider's documentation from its schema and examples.
set -euo pipefail
tools=$(realpath "$1")
mkdir -p "$2"
out=$(realpath "$2")
cd "$(dirname "$0")"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
go build -trimpath -ldflags '-s -w' -o "$work/terraform-provider-iapmesh" .
cp examples/provider/provider.tf "$work"
cat >"$work/rc" <<EOF
provider_installation {
  dev_overrides { "iapmesh/iapmesh" = "$work" }
}
EOF
# tfplugindocs recognizes only the hashicorp namespace, so rewrite the provider's address.
CHECKPOINT_DISABLE=1 TF_CLI_CONFIG_FILE=$work/rc terraform -chdir="$work" providers schema -json |
	sed 's#terraform.io/iapmesh/#terraform.io/hashicorp/#' >"$work/schema.json"
"$tools/tfplugindocs" generate --provider-name iapmesh --providers-schema "$work/schema.json" \
	--rendered-website-dir "$(realpath --relative-to=. "$out")" >"$work/log" || {
	cat "$work/log"
	exit 1
}
