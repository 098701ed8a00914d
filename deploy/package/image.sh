#!/usr/bin/env bash
# image.sh FILE VERSION ARCH... writes an OCI image archive from the binaries in dist/. release.sh calls it. The image
# contains only iapmesh, the Ingress controller and Mozilla's CA certificates, and runs as an unprivileged user.
set -euo pipefail
file=$1 version=$2
shift 2
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
layout=$work/layout
mkdir -p "$layout/blobs/sha256"
created=$(date -u -d "@$SOURCE_DATE_EPOCH" +%Y-%m-%dT%H:%M:%SZ)
pack=(tar --sort=name "--mtime=@$SOURCE_DATE_EPOCH" --numeric-owner)

blob() { # FILE TYPE [FIELDS]: moves a file into the layout, and prints its descriptor
	local sum size
	sum=$(sha256sum <"$1") size=$(stat -c %s "$1")
	mv "$1" "$layout/blobs/sha256/${sum%% *}"
	printf '{"mediaType":"application/vnd.oci.image.%s","digest":"sha256:%s","size":%d%s}' "$2" "${sum%% *}" "$size" "${3:-}"
}

manifests=
for arch in "$@"; do
	rm -rf "$work/root" "$work/data"
	install -D "dist/iapmesh-linux-$arch" "$work/root/usr/bin/iapmesh"
	install "dist/iapmesh-ingress-linux-$arch" "$work/root/usr/bin/iapmesh-ingress"
	# Avoid /etc/ssl/certs/ca-certificates.crt, which also contains CAs that only the build machine trusts.
	cat /usr/share/ca-certificates/mozilla/*.crt | install -D -m 644 /dev/stdin "$work/root/etc/ssl/certs/ca-certificates.crt"
	echo 'iapmesh:x:65532:65532::/var/lib/iapmesh:/sbin/nologin' >"$work/root/etc/passwd"
	mkdir -m 1777 "$work/root/tmp"
	mkdir -p "$work/data/var/lib" && mkdir -m 700 "$work/data/var/lib/iapmesh"
	"${pack[@]}" --owner=0 --group=0 -C "$work/root" -cf "$work/layer" etc tmp usr
	"${pack[@]}" --owner=65532 --group=65532 -C "$work/data" -rf "$work/layer" var/lib/iapmesh # a new volume inherits this owner
	diff=$(sha256sum <"$work/layer")
	gzip -n "$work/layer"
	layer=$(blob "$work/layer.gz" layer.v1.tar+gzip)
	cat >"$work/config" <<-END
		{"architecture":"$arch","os":"linux","created":"$created","config":{"User":"65532:65532",
		"Entrypoint":["/usr/bin/iapmesh"],"Cmd":["run","--config","/etc/iapmesh/node.yaml"],
		"Env":["PATH=/usr/bin","HOME=/var/lib/iapmesh"],"WorkingDir":"/var/lib/iapmesh","Volumes":{"/var/lib/iapmesh":{}},
		"Labels":{"org.opencontainers.image.version":"$version","org.opencontainers.image.source":"https://github.com/iapmesh/iapmesh"}},
		"rootfs":{"type":"layers","diff_ids":["sha256:${diff%% *}"]},"history":[{"created":"$created","created_by":"make release"}]}
	END
	config=$(blob "$work/config" config.v1+json)
	printf '{"schemaVersion":2,"mediaType":"application/vnd.oci.image.manifest.v1+json","config":%s,"layers":[%s]}' \
		"$config" "$layer" >"$work/manifest"
	manifests+=${manifests:+,}$(blob "$work/manifest" manifest.v1+json ",\"platform\":{\"os\":\"linux\",\"architecture\":\"$arch\"}")
done
printf '{"schemaVersion":2,"mediaType":"application/vnd.oci.image.index.v1+json","manifests":[%s]}' "$manifests" >"$work/index"
index=$(blob "$work/index" index.v1+json ",\"annotations\":{\"org.opencontainers.image.ref.name\":\"$version\"}")
printf '{"schemaVersion":2,"manifests":[%s]}' "$index" >"$layout/index.json"
echo '{"imageLayoutVersion":"1.0.0"}' >"$layout/oci-layout"
"${pack[@]}" --owner=0 --group=0 --mode=u+rw,go+r -C "$layout" -cf "$file" blobs index.json oci-layout
