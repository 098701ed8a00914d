#!/usr/bin/env bash
# sign.sh DIST signs the release built by release.sh and adds its package repositories, without modifying any release
# file. `make release SIGNING_KEY=FILE` calls it. docs/contributing/releasing.md describes its output and the variables
# SIGNING_KEY, SIGNING_PASSPHRASE_FILE and PUBLISHED.
set -euo pipefail
shopt -s nullglob
umask 022
export LC_ALL=C TZ=UTC

fail() {
	echo "sign: $*" >&2
	exit 1
}

for program in gpg gpgv jq zip apt-ftparchive rpmsign createrepo_c helm; do
	command -v $program >/dev/null || fail "this machine lacks $program: see \"Publishing\" in docs/contributing/releasing.md"
done
[ -f "${SIGNING_KEY:-}" ] || fail 'SIGNING_KEY must name a file with a secret OpenPGP key'
dist=$(realpath "$1")
chart=$(realpath "$(dirname "$0")/../helm/iapmesh")
sboms=("$dist"/iapmesh-*.cdx.json)
[ ${#sboms[@]} -gt 0 ] || fail "$dist has no release"
# Keep the version suffix, so that users get a development build only if they request it.
version=$(jq -r '.metadata.component.version | ltrimstr("v") | sub("\\+"; "-")' "${sboms[0]}")

work=$(mktemp -d)
export GNUPGHOME=$work/gnupg
trap 'gpgconf --kill all; rm -rf "$work"' EXIT
out=$work/out
repository=$out/repository
mkdir -m 700 "$GNUPGHOME"
mkdir -p "$out/registry" "$repository"/{apt/pool,rpm,helm,terraform}

import_key() {
	cat "${SIGNING_PASSPHRASE_FILE:-/dev/null}" >"$GNUPGHOME/passphrase"
	printf '%s\n' batch quiet 'pinentry-mode loopback' "passphrase-file $GNUPGHOME/passphrase" 'digest-algo SHA256' \
		>"$GNUPGHOME/gpg.conf"
	gpg --import <"$SIGNING_KEY" || fail 'SIGNING_KEY has no OpenPGP key'
	gpg --with-colons --list-secret-keys >"$work/keys"
	# The Terraform Registry does not accept elliptic-curve keys. Algorithm 1 is RSA.
	[ "$(awk -F: '$1 == "sec" {print $4}' "$work/keys")" = 1 ] || fail 'SIGNING_KEY must have exactly one secret key, of type RSA'
	fingerprint=$(awk -F: '$1 == "fpr" {print $10; exit}' "$work/keys")
	owner=$(awk -F: '$1 == "uid" {print $10; exit}' "$work/keys")
	gpg --detach-sign </dev/null >/dev/null || fail 'the key cannot sign: has it expired, or is SIGNING_PASSPHRASE_FILE missing or wrong?'
	gpg --export >"$work/public.gpg"
	gpg --armor --export >"$out/iapmesh.asc"
}

# keep_published carries over only the published files that this key has signed, so that an attacker with write access
# to the web server cannot get a package signed.
keep_published() {
	cp "$PUBLISHED"/SHA256SUMS{,.sig} "$work/" && gpgv --quiet --keyring "$work/public.gpg" "$work"/SHA256SUMS{.sig,} ||
		fail "$PUBLISHED is not a repository that this key has signed"
	(cd "$PUBLISHED" && cut -c 67- "$work/SHA256SUMS" | xargs cp --parents --no-preserve=mode -t "$repository") &&
		(cd "$repository" && sha256sum --check --quiet "$work/SHA256SUMS") || fail "$PUBLISHED has changed since it was signed"
	[ ! -e "$repository/helm/iapmesh-$version.tgz" ] || fail "$PUBLISHED already has version $version"
}

apt_repository() {
	cd "$repository/apt"
	rm -rf dists
	find "$dist" -maxdepth 1 -name '*.deb' -exec cp -t pool {} +
	local architectures arch dir
	architectures=$(find pool -name '*.deb' | sed 's/.*_//; s/\.deb$//' | sort -u | xargs)
	for arch in $architectures; do
		dir=dists/stable/main/binary-$arch
		mkdir -p "$dir"
		apt-ftparchive --arch "$arch" packages pool >"$dir/Packages"
		gzip -9nk "$dir/Packages"
	done
	local set=-oAPT::FTPArchive::Release
	apt-ftparchive $set::{Origin=iapmesh,Label=iapmesh,Suite=stable,Codename=stable,Components=main} \
		"$set::Architectures=$architectures" release dists/stable >"$work/Release"
	gpg --clearsign --output dists/stable/InRelease "$work/Release"
}

rpm_repository() {
	cd "$repository/rpm"
	rm -rf repodata
	local package
	for package in "$dist"/*.rpm; do
		cp "$package" .
		rpmsign --define "__gpg $(command -v gpg)" --define "_gpg_name $fingerprint" --addsign "${package##*/}" >/dev/null
	done
	createrepo_c --quiet --no-database .
	gpg --armor --detach-sign repodata/repomd.xml
}

helm_repository() {
	gpg --export-secret-keys >"$GNUPGHOME/helm.gpg" # Helm cannot read GnuPG 2 keyrings
	echo >>"$GNUPGHOME/passphrase"
	helm package "$chart" --version "$version" --app-version "$version" --destination "$repository/helm" \
		--sign --keyring "$GNUPGHOME/helm.gpg" --key "$(printf %b "$owner")" --passphrase-file "$GNUPGHOME/passphrase" >/dev/null
	helm repo index "$repository/helm"
}

# provider_release writes the files for the Terraform and OpenTofu registries. See
# https://developer.hashicorp.com/terraform/registry/providers/publishing.
provider_release() {
	cd "$out/registry"
	local name=terraform-provider-iapmesh_$version program=$work/terraform-provider-iapmesh_v$version dir
	for dir in "$dist"/terraform/registry.terraform.io/iapmesh/iapmesh/*/*; do
		install "$dir"/terraform-provider-iapmesh_* "$program"
		zip -qjX "${name}_${dir##*/}.zip" "$program"
	done
	echo '{"version": 1, "metadata": {"protocol_versions": ["6.0"]}}' >"${name}_manifest.json"
	sha256sum -- *.zip "${name}_manifest.json" >"${name}_SHA256SUMS"
	gpg --detach-sign "${name}_SHA256SUMS"
}

# provider_mirror writes a directory that serves as both a network mirror and a filesystem mirror. `terraform providers
# mirror` cannot create it, because that command copies only from a registry.
provider_mirror() {
	cd "$repository/terraform"
	rm -rf registry.opentofu.org
	mkdir -p registry.terraform.io/iapmesh/iapmesh
	cd registry.terraform.io/iapmesh/iapmesh
	find "$out/registry" -name '*.zip' -exec cp -t . {} +
	jq -Rn '{archives: [inputs | capture("^(?<sum>\\w+)  (?<url>.*_(?<platform>[^_]+_[^_]+)\\.zip)$")
		| {(.platform): {url, hashes: ["zh:" + .sum]}}] | add}' "$out"/registry/*_SHA256SUMS >"$version.json"
	printf '%s\n' [0-9]*.json | jq -Rn '{versions: [inputs | {(rtrimstr(".json")): {}}] | add}' >index.json
	cp -rl "$repository"/terraform/registry.{terraform.io,opentofu.org}
}

import_key
[ -z "${PUBLISHED:-}" ] || keep_published
gpg --detach-sign --output "$out/SHA256SUMS.sig" "$dist/SHA256SUMS"
apt_repository
rpm_repository
helm_repository
provider_release
provider_mirror
cd "$repository"
cp "$out/iapmesh.asc" .
find . -type f ! -name SHA256SUMS -printf '%P\n' | sort | xargs sha256sum >SHA256SUMS
gpg --detach-sign SHA256SUMS
mv "$out"/* "$dist/"
echo "signed iapmesh $version with the key $fingerprint"
