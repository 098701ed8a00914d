package deploy_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// withPods is a script prelude that stands in for the Kubernetes controllers. "ready POD..." replaces all
// pods with the named ones and marks them ready. "claim POD" creates a pod's volume claim.
const withPods = `
ready() {
	kubectl delete pods --all >&2
	for name; do
		kubectl get statefulset mesh -o json | jq --arg name $name '{apiVersion: "v1", kind: "Pod",
			metadata: {name: $name}, spec: (.spec.template.spec | .volumes += [{name: "data", emptyDir: {}}])}' |
			kubectl create -f -
		kubectl patch pod $name --subresource=status \
			-p '{"status": {"conditions": [{"type": "Ready", "status": "True"}]}}'
	done
}
claim() {
	kubectl create -f - <<<"---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data-$1},
 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}"
}
`

const chartUpgrade = "helm upgrade mesh -f values.yaml " + chart

// Like TestHelmChartInstallsAndUpgradesOnRealAPIServer, this test needs only an API server, but it takes too long for make e2e.
func TestReleaseChartAppliesValuesAndRefusesRiskyUpgrades(t *testing.T) {
	t.Parallel()
	harness.NeedsReleaseTools(t)
	cluster := harness.StartKubeAPI(t)
	for name, test := range map[string]func(*harness.KubeCluster){
		"the usual values":                      chartTakesTheUsualValues,
		"upgrades keep the quorum":              chartKeepsTheQuorum,
		"upgrades keep disks and the audit log": chartKeepsDisksAndAuditLog,
		"upgrades keep etcd and sites":          chartKeepsEtcdAndSites,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(cluster.NewNamespace(t))
		})
	}
}

// installsCreatedMesh installs a release as if its Job had already created the mesh.
func installsCreatedMesh(k *harness.KubeCluster, values string) {
	k.T.Helper()
	k.Write("values.yaml", values)
	k.Does(`kubectl create secret generic mesh-created --from-literal=trust_domain=mesh.example.com
		kubectl create secret generic iapmesh-join
		helm install mesh -f values.yaml ` + chart)
}

// refusesUpgrade checks that an upgrade with the given --set values fails with exactly the given reasons.
func refusesUpgrade(k *harness.KubeCluster, set string, reasons ...string) {
	k.T.Helper()
	out, err := k.Try(chartUpgrade + " --set '" + set + "' 2>&1")
	if err == nil {
		k.T.Fatalf("helm upgrade --set %s succeeded, want a refusal", set)
	}
	if strings.Count(out, "\n- ") != len(reasons) {
		k.T.Errorf("helm upgrade --set %s: want exactly %d reasons for the refusal, got: %s", set, len(reasons), out)
	}
	for _, reason := range reasons {
		if !strings.Contains(out, reason) {
			k.T.Errorf("helm upgrade --set %s: want the reason %q, got: %s", set, reason, out)
		}
	}
}

func chartKeepsDisksAndAuditLog(k *harness.KubeCluster) {
	installsCreatedMesh(k, createValues+`aggregator: {replicas: 2}
config: {audit: {bucket: {url: "s3://logs", region: eu-west-1}}}`)
	const objects = "kubectl get statefulsets,configmaps -o jsonpath='{.items[*].metadata.resourceVersion}'"
	before := k.Does(objects)

	for set, reasons := range map[string][]string{
		"aggregator.enabled=false,roles={control,proxy,aggregator}": {"mesh-aggregator would stop"},
		"aggregator.replicas=1":                {"only copy of audit records"},
		"config.audit.bucket.url=":             {"has the audit log in s3://logs"},
		"config.audit.bucket.url=s3://other":   {"has the audit log in s3://logs"},
		"roles={control}":                      {"only aggregator can be added"},
		"config.store.engine=etcd":             {"migrate store"},
		"region=us-east":                       {"nodes of mesh would", "nodes of mesh-aggregator would"},
		"config.seal={awskms://alias/a}":       {"of mesh stays", "of mesh-aggregator stays"},
		"podSecurityContext.fsGroup=2000":      {"of mesh are for runAsUser 65532", "and fsGroup 2000"},
		"securityContext.runAsUser=1000680000": {"of mesh-aggregator are", "With runAsUser 1000680000"},
	} {
		refusesUpgrade(k, set, reasons...)
	}

	if k.Does(objects) != before {
		k.T.Error("a refused upgrade changed StatefulSets or ConfigMaps, want them untouched")
	}

	k.Does(chartUpgrade + " --set 'roles={proxy,control,aggregator}," +
		"config.seal={awskms://alias/a,file:///var/lib/iapmesh/node/seal.key}'")
	refusesUpgrade(k, "roles={control,proxy}", "the only copy of the audit log", "mesh has the audit log in")

	// The error names the flag that accepts the risks. Its revision number applies to one upgrade only, so
	// values that still contain it accept nothing later.
	out, _ := k.Try(chartUpgrade + " 2>&1")
	_, accept, _ := strings.Cut(out, "for this upgrade only: ")
	k.Does(chartUpgrade + " " + accept)
	k.Refuses(chartUpgrade+" --reuse-values --set aggregator.replicas=1", "acceptRisksOfRevision=4")
	k.Does("helm uninstall mesh")
}

func chartKeepsEtcdAndSites(k *harness.KubeCluster) {
	installsCreatedMesh(k, chartValues+"config: {store: {engine: etcd, endpoints: [a, b]}}")
	refusesUpgrade(k, "config.store.endpoints={c}", "migrate store")
	refusesUpgrade(k, "config.store.prefix=/other/", "migrate store")
	k.Does(chartUpgrade + " --set 'replicas=1,config.store.endpoints={b,c}'; helm uninstall mesh")

	k.Write("values.yaml", "{image: iapmesh, region: plant, roles: [proxy], entrance: sites.example.com}")
	k.Does("helm install mesh -f values.yaml --set dialOut=true " + chart)
	refusesUpgrade(k, "acme.enabled=true", "dialOut: it cannot change")
	k.Does(chartUpgrade + " --set dialOut=true,replicas=1")
}

func chartKeepsTheQuorum(k *harness.KubeCluster) {
	// A release that joins an existing mesh cannot know whether other regions have enough control nodes.
	installsCreatedMesh(k, chartValues+"join: {addresses: ['control.mesh.example.com:7443']}")
	allows := func(set string) {
		k.T.Helper()
		k.Does(chartUpgrade + " --dry-run=server --set " + set)
	}
	refusesUpgrade(k, "replicas=1", "without 2 of its 3 control nodes")
	allows("image=next") // no pod is ready, so this upgrade may be the repair

	k.Does(withPods + "ready mesh-0 mesh-1 mesh-2")
	allows("image=next")
	allows("replicas=2")
	refusesUpgrade(k, "replicas=2,image=next", "an upgrade that changes nothing else")

	k.Does("kubectl delete pod mesh-2")
	allows("image=next") // Kubernetes starts the rollout with the pod that is down

	k.Does(withPods + "ready mesh-1 mesh-2")
	refusesUpgrade(k, "image=next", "First repair mesh-0")
	refusesUpgrade(k, "replicas=2", "First repair mesh-0")
	allows("replicas=5,service.type=NodePort") // these changes restart no pod

	k.Does(withPods + "ready; claim mesh-3; claim mesh-4")
	refusesUpgrade(k, "replicas=2", "This counts mesh-3, mesh-4")
	k.Does("kubectl delete pvc --all --wait=false; " + chartUpgrade + " --set replicas=2")
	refusesUpgrade(k, "replicas=1", "iapmesh transfer leader mesh-0")
	k.Does(chartUpgrade + " --set replicas=1,acceptRisksOfRevision=3")
}
