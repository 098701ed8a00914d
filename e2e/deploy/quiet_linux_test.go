package deploy_test

// requireNoWarnings is a script that fails if the mesh has warnings. `iapmesh doctor` makes the nodes do a
// dry run of a restart and a join, and the script waits one self-check interval for their reports. It then
// waits for warnings to clear, because a recent restart or rotation causes short-lived warnings.
const requireNoWarnings = `
iapmesh doctor >/dev/null || true
sleep 20
tries=0
until iapmesh status | grep ' 0 warnings' >/dev/null; do
	tries=$((tries + 1))
	[ $tries -lt 60 ] || { iapmesh status >&2; exit 1; }
	sleep 2
done
`
