package deploy_test

import (
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestReleaseChartRunsAndUpgradesWithoutFailedRequests runs the commands of the chart's README on a real Kubernetes cluster. Once the first
// route exists, no request may fail.
func TestReleaseChartRunsAndUpgradesWithoutFailedRequests(t *testing.T) {
	t.Parallel()
	k := harness.StartKubernetes(t)
	authority := createsCertificateSecret(k)
	k.Write("values.yaml", chartExample(t, "## Prepare",
		"yaml")+"service: {type: NodePort}\nstopDelaySeconds: 5\n")

	began := time.Now()
	step := func(name, script string, voters string) {
		t.Helper()
		k.Does(script)
		k.Await(name+": "+voters, "iapmesh status --profile ./admin.json | grep '"+voters+" control nodes vote'")
		t.Logf("%s: done after %s", name, time.Since(began).Round(time.Second))
	}
	const (
		wait    = " --wait --timeout 10m"
		upgrade = "helm upgrade mesh -f values.yaml " + chart + wait
		verify  = "iapmesh verify audit --profile ./admin.json"
	)

	step("install", chartExample(t, "## Create a mesh", "sh"), "3 of 3")
	// From here on, iapmesh reaches the pods only through port forwarding.
	step("forward", `sudo() { "$@"; }`+"\n"+chartExample(t, "## Administer it", "sh"), "3 of 3")
	k.Await("the aggregator answers", verify)

	// The running pods keep the old key in their environment, and later pods join with its successor.
	k.Does(strings.Replace(chartExample(t, "### Rotate a key", "sh"), "--key-out", "--grace 1s --key-out", 1))
	k.Does("export IAPMESH_PROFILE=./admin.json" + requireNoWarnings)
	mesh := k.Does("kubectl get secret mesh-created mesh-admin iapmesh-join -o jsonpath='{.items[*].data}'")

	servesApplication(k)
	stop := sendOrders(t, dev.Config{CA: authority.Pool(), Dial: k.DialService("mesh", "443"),
		Timeout: 30 * time.Second})
	defer stop()

	k.Write("more.yaml", "{console: {enabled: true}, acme: {enabled: true}, "+
		"config: {audit: {export: [{name: log, stdout: true}]}}}")
	step("upgrade", upgrade+" -f more.yaml", "3 of 3")
	k.Await("the aggregator exports", "kubectl logs mesh-aggregator-0 --tail=100 | grep -c '\"kind\":\"decision\"'")

	for url, port := range map[string][2]string{"http://apps.example.com/": {"mesh", "80"},
		"https://console.example.com:8443/": {"mesh-console", "8443"}} {
		client := dev.Client(dev.Config{CA: authority.Pool(), Dial: k.DialService(port[0], port[1]),
			NoRedirects: true,
			Timeout:     30 * time.Second})
		response, err := client.Get(url)
		if err != nil {
			t.Fatal(err)
		}
		response.Body.Close()
		client.CloseIdleConnections()
		if port[1] == "80" && !strings.HasPrefix(response.Header.Get("Location"),
			"https://apps.example.com/") {
			t.Errorf("GET %s returned %s, want a redirect to https://apps.example.com/", url, response.Status)
		}
	}

	step("rollback", "helm rollback mesh 1"+wait+"; kubectl wait --for=condition=Complete jobs --all --timeout 5m", "3 of 3")
	step("more pods", upgrade+" --set replicas=5", "5 of 5")
	k.Does(upgrade + "; kubectl wait --for=delete pod/mesh-3 pod/mesh-4 --timeout 5m")
	step("fewer pods", chartExample(t, "**Fewer pods.**", "sh"), "3 of 3")
	step("lost disk", chartExample(t, "**A lost disk.**", "sh")+
		"kubectl rollout status statefulset/mesh --timeout 10m", "3 of 3")
	// Skip the README's first command, because this cluster's disks cannot grow.
	_, recreate, _ := strings.Cut(chartExample(t, "**Larger disks.**", "sh"), "\n")
	step("larger disks", recreate+"kubectl rollout status statefulset/mesh --timeout 10m", "3 of 3")
	stop()

	if k.Does("kubectl get secret mesh-created mesh-admin iapmesh-join -o jsonpath='{.items[*].data}'") != mesh {
		t.Error("the mesh's Secrets changed during the upgrades, want them unchanged")
	}
}

// TestReleaseChartReachesItsClusterAPIServerThroughProxyPod has kubectl reach the cluster through a proxy pod, which authenticates
// with its own service account token.
func TestReleaseChartReachesItsClusterAPIServerThroughProxyPod(t *testing.T) {
	t.Parallel()
	k := harness.StartKubernetes(t)
	authority := createsCertificateSecret(k)
	k.Write("values.yaml", chartExample(t, "## Prepare", "yaml")+chartExample(t, "## kubectl", "yaml")+
		"service: {type: NodePort}\nreplicas: 1\n")
	k.Does(chartExample(t, "## Create a mesh", "sh"))

	k.Write("mesh.yaml", `{kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com}
---
{kind: Service, name: ci}
---
{kind: Route, name: staging, hosts: [apps.example.com], kubernetes: {proxy_token: staging},
 upstreams: [{url: "https://kubernetes.default.svc", region: eu-west}], allow: [{services: [ci]}]}`)
	k.Await("the aggregator has joined with the token that the kubelet gave it",
		"iapmesh describe node mesh-aggregator-0 --profile ./admin.json | grep system:serviceaccount:default:default")
	k.Await("the route is applied", "iapmesh apply --profile ./admin.json --wait -f mesh.yaml")
	k.Does("iapmesh issue key --profile ./admin.json --service ci --routes staging --key-out ci.key --wait")

	k.Does(`echo "$(kubectl get service mesh -o jsonpath={.spec.clusterIP}) apps.example.com" >>/etc/hosts
		iapmesh kubeconfig apps.example.com --key-file ci.key >through-the-mesh`)
	k.Await("the cluster sees the service", "SSL_CERT_FILE="+authority.CertFile()+" kubectl --kubeconfig through-the-mesh "+
		"auth whoami -o jsonpath={.status.userInfo.username} | grep -x iapmesh:service/ci")
}

// TestReleaseKubernetesModuleRestartsSameMeshAfterDestroy creates a mesh with Terraform. After a destroy, the next apply must start the
// same mesh again.
func TestReleaseKubernetesModuleRestartsSameMeshAfterDestroy(t *testing.T) {
	t.Parallel()
	k := harness.StartKubernetes(t)
	createsCertificateSecret(k)
	appliesKubernetesModule(k, true)

	const status = "iapmesh status --profile ./admin.json | grep '3 of 3 control nodes vote'"
	k.Does(`eval "$(terraform output -raw profile_command)"`)
	k.Await("three nodes vote", status)

	// The state must contain no secret, either as text or in base64. Search for whole values, because the
	// chart's notes mention the key prefix.
	k.Does(`kubectl get secrets mesh-admin iapmesh-join mesh-aggregator-join -o json |
			jq -r '.items[].data | .key // ."admin.json" | ., (@base64d | select(startswith("iap")) | rtrimstr("\n"))' >secrets
		[ "$(wc -l <secrets)" = 5 ]; echo 'PRIVATE KEY' >>secrets; grep -q mesh.example.com terraform.tfstate`)
	if k.Does("grep -c -F -f secrets terraform.tfstate || true") != "0" {
		t.Error("terraform.tfstate contains a provisioning key, profile or private key, want no secrets")
	}

	k.Does(`terraform destroy -no-color -auto-approve; kubectl wait --for=delete pods --all --timeout 5m
		terraform apply -no-color -auto-approve`)
	k.Await("the same mesh runs", status)
}

func createsCertificateSecret(k *harness.KubeCluster, moreHosts ...string) *ca.Authority {
	k.T.Helper()
	authority, err := ca.Open(k.T.TempDir(), "example.com")
	if err == nil {
		_, _, err = authority.WriteLeaf(k.Dir, "apps",
			append([]string{"apps.example.com", "console.example.com"}, moreHosts...)...)
	}
	if err != nil {
		k.T.Fatal(err)
	}
	k.Does("kubectl create secret tls apps --cert apps.pem --key apps-key.pem")
	return authority
}

// servesApplication runs an application on the cluster's machine, and applies its route.
func servesApplication(k *harness.KubeCluster) {
	k.T.Helper()
	var l net.Listener
	if err := k.InNetwork(func() (err error) {
		l, err = net.Listen("tcp", harness.KubeAddress+":8080")
		return err
	}); err != nil {
		k.T.Fatal(err)
	}

	s := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		<-time.After(100 * time.Millisecond) // so that some requests are always in flight
		_, _ = io.Copy(w, r.Body)
	})}
	go func() { _ = s.Serve(l) }()
	k.T.Cleanup(func() { _ = s.Close() })

	k.Write("route.yaml", "{kind: Route, name: app, hosts: [apps.example.com], "+
		"upstreams: [{url: 'http://"+harness.KubeAddress+":8080'}], allow: [{anyone: true}]}")
	k.Does("iapmesh apply --profile ./admin.json --wait -f route.yaml")
}
