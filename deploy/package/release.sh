#!/usr/bin/env bash
# release.sh TOOLS OS/ARCH... builds a reproducible release in dist/. `make release` calls it.
# release.sh TOOLS deb builds only the deb package for this machine.
set -euo pipefail
tools=$(realpath "$1")
shift
cd "$(dirname "$0")/../.."
umask 022
GOFLAGS=$(<tools/goflags)
export CGO_ENABLED=0 GOWORK=off GOFLAGS LC_ALL=C TZ=UTC
stamp=$(tools/stamp.sh)
if [ -n "$stamp" ]; then
	SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
else
	SOURCE_DATE_EPOCH=$(date -r RELEASES +%s) # in a source archive, file timestamps equal the commit time
fi
export SOURCE_DATE_EPOCH

build() { # OS ARCH FILE
	GOOS=$1 GOARCH=$2 go build -ldflags "-s -w $stamp" -o "$3" ./cmd/iapmesh
}

# provider builds the Terraform provider in the directory layout that Terraform expects. The version suffix is omitted,
# because Terraform installs a suffixed version only if that exact version is requested.
provider() { # OS ARCH
	local version=${tag%%[-+]*}
	local dir=$PWD/dist/terraform/registry.terraform.io/iapmesh/iapmesh/${version#v}/$1_$2
	(cd cmd/terraform-provider-iapmesh &&
		GOOS=$1 GOARCH=$2 go build -ldflags '-s -w' -o "$dir/terraform-provider-iapmesh_$version" .)
	"$tools/cyclonedx-gomod" bin -json -noserial -notimestamp -version "$tag" \
		-output "dist/terraform-provider-iapmesh-$1-$2.cdx.json" "$dir/terraform-provider-iapmesh_$version"
}

ingress_controller() { # ARCH
	local binary=$PWD/dist/iapmesh-ingress-linux-$1
	GOOS=linux GOARCH=$1 go build -C cmd/iapmesh-ingress -ldflags "-s -w $stamp" -o "$binary" .
	"$tools/cyclonedx-gomod" bin -json -noserial -notimestamp -version "$tag" -output "$binary.cdx.json" "$binary"
}

rm -rf dist .build/package
mkdir -p dist/completions .build/package
build '' '' .build/package/host # a native binary, used to generate the platform-independent files
read -r _ tag _ < <(.build/package/host version)
# Package managers sort 1.2.4~0.TIME.COMMIT after 1.2.3 and before 1.2.4.
VERSION=$(sed 's/^v//; s/-/~/; s/-/./g' <<<"$tag")
export VERSION
.build/package/host manual >dist/iapmesh.1
for shell in bash zsh fish; do
	.build/package/host completion "$shell" >"dist/completions/iapmesh.$shell"
done
gzip -9nc dist/iapmesh.1 >.build/package/iapmesh.1.gz
printf 'iapmesh (%s) stable; urgency=medium\n\n  * Built from %s.\n\n -- iapmesh developers <noreply@iapmesh.dev>  %s\n' \
	"$VERSION" "$tag" "$(date -R -d "@$SOURCE_DATE_EPOCH")" | gzip -9n >.build/package/changelog.gz

if [ "${1:-}" = deb ]; then
	ARCH=$(go env GOARCH) BINARY=.build/package/host exec "$tools/nfpm" package -f deploy/package/nfpm.yaml -p deb -t dist/
fi

images=()
for target in "$@"; do
	os=${target%/*} arch=${target#*/}
	binary=dist/iapmesh-$os-$arch
	[ "$os" != windows ] || binary+=.exe
	build "$os" "$arch" "$binary"
	"$tools/cyclonedx-gomod" bin -json -noserial -notimestamp -version "$tag" -output "$binary.cdx.json" "$binary"
	[ "$os" != windows ] || continue # the Windows binary has only the end-user commands
	provider "$os" "$arch"
	[ "$os" = linux ] || continue
	ingress_controller "$arch"
	images+=("$arch")
	for format in deb rpm; do
		ARCH=$arch BINARY=$binary "$tools/nfpm" package -f deploy/package/nfpm.yaml -p "$format" -t dist/
	done
done
[ ${#images[@]} -eq 0 ] || deploy/package/image.sh "dist/iapmesh-$VERSION.oci.tar" "${tag/+/-}" "${images[@]}"
(cd dist && find . -type f ! -name SHA256SUMS -printf '%P\n' | sort | xargs sha256sum >SHA256SUMS)
echo "dist/ has iapmesh $tag"
