# images.sh [ARCHIVE] imports the release image into containerd, along with a BusyBox image for pod sandboxes.
set -e
mkdir -p pause/root/bin pause/root/tmp
cd pause
cp "$(command -v busybox)" root/sleep
for name in $(busybox --list); do ln -s /sleep "root/bin/$name"; done
tar -C root -cf layer.tar sleep bin tmp
printf '{"architecture": "%s", "os": "linux", "config": {"Cmd": ["/sleep", "inf"]},
  "rootfs": {"type": "layers", "diff_ids": ["sha256:%s"]}}' "$(dpkg --print-architecture)" "$(sha256sum layer.tar | cut -d' ' -f1)" >config.json
echo '[{"Config": "config.json", "RepoTags": ["registry.example.com/pause:1"], "Layers": ["layer.tar"]}]' >manifest.json
tar -c manifest.json config.json layer.tar | ctr -n k8s.io images import -
[ $# = 1 ] || exit 0
# Without --base-name, containerd 1.6 gives the image a second name, and then cannot start it.
ctr -n k8s.io images import --base-name registry.example.com/iapmesh --index-name registry.example.com/iapmesh:1.2.3 "$1"
