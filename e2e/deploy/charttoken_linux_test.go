package deploy_test

import (
	"strings"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// asKubelet is a script prelude that loads the functions of testdata/kubernetes/pods.sh, which stand in for
// the kubelet.
const asKubelet = ". ./pods.sh; export IAPMESH_PROFILE=$PWD/admin.json\n"

// controlValues runs only control nodes, which need no certificate. The Job's key admits proxies anyway.
const controlValues = `
image: iapmesh
region: eu-west
roles: [control]
replicas: 3
`

// chartAdmitsOnlyItsPods joins nodes with the Job's keys and with tokens from the real API server, and
// checks that other tokens are refused.
func chartAdmitsOnlyItsPods(k *harness.KubeCluster) {
	k.Write("values.yaml", controlValues+"create: {trustDomain: mesh.example.com, leaveAfter: 10m}")
	log := k.Does(asKubelet + "helm install mesh -f values.yaml " + chart + ` >&2
		printf '%s\n' "127.0.1.1 mesh-nodes.$namespace.svc mesh-0.mesh-nodes.$namespace.svc" \
			"127.0.1.2 mesh-1.mesh-nodes.$namespace.svc" "127.0.1.3 mesh-2.mesh-nodes.$namespace.svc" \
			"127.0.1.4 mesh-aggregator-0.mesh-aggregator-nodes.$namespace.svc" >>/etc/hosts
		job`)
	if !strings.Contains(log, "admit only pods in this cluster") || !strings.Contains(log, "signing keys") {
		k.T.Errorf("the Job's log does not say that its keys admit only this cluster's pods, or does not mention the signing keys: %s",
			log)
	}

	starts := func(pod, address string) {
		k.T.Helper()
		k.Does(asKubelet + "pod " + pod + " " + address + " >" + pod + ".log 2>&1 </dev/null & echo $! >>pids")
		k.Await(pod+" is a member", asKubelet+"iapmesh describe node "+pod+" --timeout 5s | grep -E 'state +active'")
	}
	k.T.Cleanup(func() {
		logs, _ := k.Try("kill -KILL $(cat pids); tail -n 10 *.log")
		if k.T.Failed() {
			k.T.Logf("pod logs:\n%s", logs)
		}
	})

	starts("mesh-0", "127.0.1.1")
	k.Does(asKubelet + `iapmesh describe key bootstrap >bootstrap; iapmesh describe key bootstrap-aggregator >aggregator
		[ "$(grep -lE 'proxies leave .*10' bootstrap aggregator)" = bootstrap ]`)

	k.Does(asKubelet + `project mesh-aggregator-0 --bound-object-kind Pod --bound-object-name $(kubectl create -o jsonpath={.metadata.name} -f <(
		object StatefulSet mesh-aggregator '{apiVersion: "v1", kind: "Pod", metadata: {name: "mesh-aggregator-0"},
			spec: (.spec.template.spec | .volumes += [{name: "data", emptyDir: {}}])}'))`)
	starts("mesh-aggregator-0", "127.0.1.4")
	k.Does(asKubelet + `iapmesh describe node mesh-aggregator-0 | grep -E "vouched for +system:serviceaccount:$namespace:default"`)

	const joins = "; pod mesh-1 127.0.1.2 --join-timeout=1m"
	const notForKey = "audience or claims do not match"
	k.Refuses(asKubelet+"sed -i s/IAPMESH_JOIN_TOKEN_FILE/UNUSED/ objects.json"+joins, "requires a token")
	k.Does(asKubelet + "read_objects")
	k.Refuses(asKubelet+"ACCOUNT=iapmesh project mesh-1"+joins, notForKey)
	k.Refuses(asKubelet+"AUDIENCE=https://kubernetes.default.svc project mesh-1"+joins, notForKey)
	k.Refuses(asKubelet+"AUDIENCE=$(secret mesh-aggregator-join audience) project mesh-1"+joins, notForKey)
	k.Refuses(asKubelet+"project mesh-1 --duration 2h"+joins, "valid for more than an hour")
	k.Refuses(asKubelet+"cp mesh-aggregator-0.token mesh-aggregator-1.token; pod mesh-aggregator-1 127.0.1.5 --join-timeout=1m",
		"has admitted another node")
	if nodes := k.Does(asKubelet + "iapmesh status -o json | jq '.nodes | length'"); nodes != "2" {
		k.T.Errorf("the mesh has %s nodes, want 2", nodes)
	}

	k.Does(asKubelet + "project mesh-1")
	starts("mesh-1", "127.0.1.2")

	const upgrade = "helm upgrade mesh -f values.yaml " + chart
	k.Refuses(upgrade+" --set serviceAccountName=iapmesh", "admits pods of the service accounts")
	k.Does(asKubelet + strings.ReplaceAll(chartExample(k.T, "### Replace a key", "sh"), "serviceaccount:default:",
		"serviceaccount:$namespace:") + upgrade + " --set create.trustDomain=; read_objects; project mesh-2")
	starts("mesh-2", "127.0.1.3")

	// A second release finds the audience in the Secret.
	got := k.Does("helm install edge --dry-run=server --set image=iapmesh,region=eu-west,roles={proxy},acme.enabled=true " + chart)
	if !strings.Contains(got, `audience: "iapmesh:join:bootstrap@mesh.example.com"`) {
		k.T.Errorf("the manifest of a second release has no token with the bootstrap key's audience:\n%s", got)
	}
}

// chartSaysThatKeysNeedNoToken runs the Job in a cluster whose tokens it cannot verify.
func chartSaysThatKeysNeedNoToken(k *harness.KubeCluster) {
	k.Write("values.yaml", controlValues+"create: {trustDomain: mesh.example.com}")
	// This API server also accepts static tokens, which are not JWTs.
	const job = asKubelet + `kubectl() {
			if [ "$*" = "create token mesh-create" ]; then sed -n 's/.*token: "\(.*\)".*/\1/p' kubeconfig; else command kubectl "$@"; fi
		}
		job`
	const upgrade = "helm upgrade --install mesh -f values.yaml " + chart

	never := k.Does("helm template mesh -f values.yaml --set create.token=never " + chart)
	if strings.Contains(never, "_ACCOUNTS") || strings.Contains(never, "serviceAccountToken:") {
		k.T.Errorf("with create.token=never, the manifest still uses service account tokens, want none:\n%s", never)
	}

	for _, mode := range []string{"", " --set create.token=auto", " --set create.token=always"} {
		k.Does(upgrade + mode)
		k.Refuses(job, "not a signed JWT")
	}

	k.Does(upgrade + " --set create.token=never")
	const why = "create.token is never"
	if log := k.Does(job); !strings.Contains(log, "Anyone who copies these keys can join") ||
		!strings.Contains(log, why) {
		k.T.Errorf("the Job's log does not warn that its keys need no token, and why: %s", log)
	}

	k.Does(asKubelet + "secret iapmesh-join key | grep ^iapk_; secret mesh-aggregator-join key | grep ^iapk_")
	if notes := k.Does(upgrade + " --set serviceAccountName=iapmesh"); !strings.Contains(notes, why) {
		k.T.Errorf("helm's notes do not explain why the keys need no token: %s", notes)
	}

	k.Does(`kubectl patch secret iapmesh-join -p '{"data": {"no_token": null}}'`)
	if notes := k.Does(upgrade + " --set create.token=always"); !strings.Contains(notes, "Its key demands no token.") {
		k.T.Errorf("for a key stored by 0.3, helm's notes do not say that it needs no token: %s", notes)
	}
}
