package deploy_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// rolloutFunctions is a script prelude with functions that break the cluster's pods or their network.
const rolloutFunctions = `export IAPMESH_PROFILE=./admin.json
field() { kubectl get pod "$1" -o jsonpath="{$2}"; }
readyz() { curl -sS -m 5 --noproxy '*' "http://$(field "$1" .status.podIP):9464/readyz"; }

# crash POD kills the pod's container, and waits until the kubelet has restarted it and it is ready.
crash() {
	local status='.status.containerStatuses[0]' id restarts
	id=$(field "$1" "$status.containerID")
	restarts=$(field "$1" "$status.restartCount")
	ctr -n k8s.io tasks kill --signal KILL "${id#containerd://}"
	kubectl wait "pod/$1" --timeout 3m --for=jsonpath="{$status.restartCount}=$((restarts + 1))"
	kubectl wait "pod/$1" --timeout 3m --for=condition=Ready
}

# drop MATCH drops the packets between pods that match, until heal is called.
drop() {
	nft add table ip faults
	nft add chain ip faults forward '{type filter hook forward priority 0;}'
	nft add rule ip faults forward "$1" drop
}
heal() { nft delete table ip faults; }
current_pods() { kubectl get pods -o json | jq -r '"{\([.items[].status.podIP | values] | join(","))}"'; }
`

// rolloutCluster is a Kubernetes cluster for tests of rollouts.
type rolloutCluster struct {
	*harness.KubeCluster
	began time.Time
}

func startRolloutCluster(t *testing.T) rolloutCluster {
	t.Helper()
	k := rolloutCluster{harness.StartKubernetes(t), time.Now()}
	createsCertificateSecret(k.KubeCluster)
	k.Write("values.yaml", createValues+"service: {type: ClusterIP}\nstopDelaySeconds: 1\n"+
		"resources: {requests: {cpu: 50m}}\n")
	return k
}

func (k rolloutCluster) step(name, script string) {
	k.T.Helper()
	k.Does(rolloutFunctions + script)
	k.T.Logf("%s: done after %s", name, time.Since(k.began).Round(time.Second))
}

func (k rolloutCluster) awaitVoters() {
	k.T.Helper()
	k.Await("three nodes vote",
		"iapmesh status --profile ./admin.json --timeout 10s | grep '3 of 3 control nodes vote; .* lose 1 more'")
}

// wantQuorum checks that the mesh can commit a change.
func (k rolloutCluster) wantQuorum(name string) {
	k.T.Helper()
	k.Await("the mesh commits a change",
		"iapmesh apply --profile ./admin.json --timeout 20s -f - <<<'{kind: Service, name: "+name+"}'")
}

// keepPods returns a function that checks that the pods have not been replaced, and are ready.
func (k rolloutCluster) keepPods(pods string) (check func()) {
	k.T.Helper()
	list := "kubectl get pods " + pods + ` -o json | jq -c '(.items[]? // .) |
		[.metadata.name, .metadata.uid, .metadata.deletionTimestamp, .status.containerStatuses[0].ready]'`
	before := k.Does(list)

	return func() {
		k.T.Helper()
		if got := k.Does(list); got != before || strings.Contains(got, "false") {
			k.T.Fatalf("the pods are:\n%s\nwant them ready and unchanged:\n%s", got, before)
		}
	}
}

// awaitStall waits until a pod explains why it is unready. It logs that after a minute, by which time the
// rollout would have continued past a ready pod.
func (k rolloutCluster) awaitStall(pod, reason string) {
	k.T.Helper()
	k.Await(pod+" logs why it is unready", "kubectl logs "+pod+" | grep WARN | grep -F '"+reason+"'")
	k.step(pod+" stalls", "readyz "+pod+" | grep -F '"+reason+"'")
}

const (
	saveProfile = `
(umask 077; kubectl get secret mesh-admin -o jsonpath='{.data.admin\.json}' | base64 -d >admin.json)`
	waitForRollout = " --wait --timeout 10m"
)

const previousImage = "registry.example.com/previous:1"

// installsPreviousRelease creates a mesh with the previous chart and image. It returns the flag that keeps the
// image.
func (k rolloutCluster) installsPreviousRelease() (oldImage string) {
	k.T.Helper()
	images, err := filepath.Glob(filepath.Join(os.Getenv("IAPMESH_PREVIOUS"), "*.oci.tar"))
	if err != nil || len(images) != 1 {
		k.T.Fatalf("images of the previous release = %q (error %v), want exactly one", images, err)
	}

	name, _, _ := strings.Cut(previousImage, ":")
	oldImage = " --set image=" + previousImage
	k.Does("ctr -n k8s.io images import --base-name " + name + " --index-name " + previousImage + " " + images[0])
	k.step("install", "helm install mesh -f values.yaml "+previousChart(k.KubeCluster)+oldImage+
		waitForRollout+saveProfile)
	k.awaitVoters()
	return oldImage
}

// TestReleaseChartRolloutFromPreviousReleaseUpgradesRunningMesh upgrades the chart and then the image of a running mesh.
func TestReleaseChartRolloutFromPreviousReleaseUpgradesRunningMesh(t *testing.T) {
	t.Parallel()
	k := startRolloutCluster(t)
	oldImage := k.installsPreviousRelease()

	// In the first round, the untouched pods come from the old chart. In the second, from the new chart.
	for _, name := range []string{"old-chart", "new-chart"} {
		unchanged := k.keepPods("mesh-0 mesh-1")
		k.Does(chartUpgrade + oldImage + " --set config.log.levl=debug")
		k.Await("mesh-2 rejects its node.yaml", "kubectl logs mesh-2 | grep levl")

		// The kubelet refreshes a pod's volumes about once a minute, or when the pod changes.
		k.step(name+": a bad node.yaml", "kubectl annotate --overwrite pod mesh-1 refresh="+name+"; crash mesh-1")
		k.wantQuorum(name)
		unchanged()

		if name == "old-chart" {
			k.step("the new chart with the old image", chartUpgrade+oldImage+waitForRollout)
			k.awaitVoters()
		}
	}

	k.step("the new image", chartUpgrade+waitForRollout)
	k.awaitVoters()
	k.Does("kubectl logs mesh-0 | grep 'has contacted the mesh with its new rollout revision'")
}

// TestReleaseChartRolloutStopsAtCutOffPod cuts off new pods, as a NetworkPolicy might after a label changes.
func TestReleaseChartRolloutStopsAtCutOffPod(t *testing.T) {
	t.Parallel()
	const (
		noLeader    = "has not caught up with a leader"
		edge        = " edge -f values.yaml -f edge.yaml " + chart
		meshPorts   = "meta l4proto {tcp, udp} th dport {7443, 7946}"
		fromNewPods = `drop "ip saddr != $(current_pods) ` + meshPorts + `"` + "\n"
		toNewPods   = `drop "ip daddr != $(current_pods) ` + meshPorts + `"` + "\n"
	)
	k := startRolloutCluster(t)
	k.Write("edge.yaml", "{roles: [proxy], replicas: 2, create: {trustDomain: ''}, "+
		"join: {addresses: ['mesh-nodes.default.svc:7443']}}")
	k.Write("fix.yaml", chartExample(t, "### Roll out a fix", "yaml"))
	k.step("install", "helm install mesh -f values.yaml "+chart+waitForRollout+saveProfile)
	k.step("install proxies", "helm install"+edge+waitForRollout)
	k.awaitVoters()

	// A new control pod stays unready until the other nodes can connect to it.
	unchanged := k.keepPods("mesh-0 mesh-1 edge-0")
	k.Refuses(rolloutFunctions+toNewPods+chartUpgrade+" --set podLabels.pool=new --wait --timeout 45s",
		"UPGRADE FAILED")
	k.awaitStall("mesh-2", "cannot connect to it at mesh-2.")
	k.wantQuorum("inbound")

	k.step("cut off a proxy", fromNewPods+"helm upgrade"+edge+" --set podLabels.pool=new")
	k.awaitStall("edge-1", noLeader)
	unchanged()

	k.step("roll back", "heal; helm rollback edge; helm rollback mesh"+waitForRollout+
		"; kubectl rollout status statefulset/edge --timeout 5m")
	k.awaitVoters()
	unchanged()

	// Pods that only restart during an outage, without a new rollout revision, still become ready.
	k.Does(rolloutFunctions + "drop '" + meshPorts + "'")
	k.Await("the mesh has no leader", rolloutFunctions+
		"for pod in mesh-{0,1,2}; do readyz $pod | grep 'no contact with a leader'; done")
	k.step("restart without a leader", `crash edge-0; kubectl delete pods edge-1 mesh-1
		kubectl wait --for=create --for=condition=Ready pod/edge-1 pod/mesh-1 --timeout 3m`)

	unchanged = k.keepPods("edge-0")
	k.Does("helm upgrade" + edge + " --set podLabels.version=fixed")
	k.awaitStall("edge-1", noLeader)
	unchanged()

	const fix = " --set podLabels.version=fixed -f fix.yaml"
	k.step("a fix without a leader", "helm upgrade"+edge+fix+"; "+chartUpgrade+fix+waitForRollout+`
		kubectl rollout status statefulset/edge --timeout 5m
		[ "$(kubectl get pods -l version=fixed -o name | wc -l)" = 6 ]; heal`)
	k.awaitVoters()
}
