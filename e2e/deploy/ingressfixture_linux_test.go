package deploy_test

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/client"
	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	kubeIssuer        = "https://kubernetes.default.svc"
	controllerAccount = "mesh-ingress" // the service account that the Helm chart creates
	balancerAddress   = "192.0.2.10"   // appears only in Ingress statuses and is never dialled
	upstreamGreeting  = "hello from the upstream"

	// Values of the route annotation. The tests send their requests as the Service "reader".
	allowReader = "allow: [{services: [reader]}]"
	allowStaff  = "allow: [{groups: [dev/staff]}]"

	consoleSettings = "console: {hosts: [console.localhost], command_line: true, viewers: [dev/staff]}\n"

	controllerValues = `
image: iapmesh
region: eu
tlsSecrets: [apps]
service: {type: LoadBalancer}
create: {trustDomain: mesh.test}
ingressController: {enabled: true, console: "console.localhost:8443"}
`
)

// ingressFixture is a Kubernetes API server with the chart installed, and a mesh that trusts its tokens. Each
// team has a namespace, and a Zone of the same name with the hosts *.TEAM.localhost.
type ingressFixture struct {
	t    *testing.T
	team string // the team whose namespace and Zone the methods use

	kube       harness.KubeClient
	mesh       *harness.MixedMesh
	owner      *client.Client
	proxy      *http.Client
	console    string // the address of the console's listener
	port       int    // the port of the upstream behind every Kubernetes Service
	controller *ingressController
}

// startIngressFixture creates the teams, each with the named Services. It does not start the controller.
func startIngressFixture(t *testing.T, teams []string, services ...string) ingressFixture {
	t.Helper()
	if os.Getenv(controllerVariable) == "" {
		harness.Lacks(t, "the Ingress controller in "+controllerVariable+", which `make e2e` sets")
	}

	upstream := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, upstreamGreeting)
	}))
	t.Cleanup(upstream.Close)

	cluster := harness.StartKubeAPI(t)
	cluster.Write("values.yaml", controllerValues)
	cluster.Does("helm install mesh -f values.yaml --no-hooks --disable-openapi-validation " + chart)

	f := ingressFixture{t: t, team: teams[0], kube: cluster.Client(), port: upstream.Listener.Addr().(*net.TCPAddr).Port}
	f.setBalancerAddress(balancerAddress)
	f.kube.Do(t, http.MethodPost, "/api/v1/namespaces/default/serviceaccounts", "metadata: {name: reader}")
	f.kube.Do(t, http.MethodPost, "/apis/networking.k8s.io/v1/servicecidrs",
		"metadata: {name: large}\nspec: {cidrs: [10.97.0.0/16]}") // the default range has only 254 addresses

	var wildcards, upstreams []string
	resources := []string{f.meshService("ingress", controllerAccount, ", admin_only: true"),
		f.meshService("reader", "reader", "")}
	for _, team := range teams {
		f.kube.Do(t, http.MethodPost, "/api/v1/namespaces", "metadata: {name: "+team+"}")
		for _, service := range services {
			f.in(t, team).putService(service)
			upstreams = append(upstreams, service+"."+team+".svc.cluster.local")
		}
		wildcards = append(wildcards, "*."+team+".localhost")
		resources = append(resources, teamZone(team))
	}

	f.mesh, f.console = startClusterMesh(t, wildcards, upstreams)
	f.applyAsOwner(append(resources, consoleSettings+f.mesh.Configuration())...)
	f.owner = must.Get(client.Dial(f.mesh.Profile))
	t.Cleanup(func() { f.owner.Close() })

	f.proxy = dev.Client(f.mesh.ClientConfig(f.mesh.Named("ctl-eu").Dial))
	t.Cleanup(f.proxy.CloseIdleConnections)
	f.controller = f.newController()
	return f
}

// startClusterMesh starts a mesh that has a certificate for the hosts, and returns its console's address. The
// nodes resolve the upstreams' names to loopback, and never use DNS.
func startClusterMesh(t *testing.T, hosts, upstreams []string) (m *harness.MixedMesh, console string) {
	t.Helper()
	etc := t.TempDir()
	harness.WriteFile(t, filepath.Join(etc, "nsswitch.conf"), "hosts: files\n")
	harness.WriteFile(t, filepath.Join(etc, "hosts"), "127.0.0.1 "+strings.Join(upstreams, "\n127.0.0.1 ")+"\n")

	m = harness.StartPreparedMesh(t, func(n *harness.MixedNode) {
		cert, key, err := n.Mesh.CA.WriteLeaf(etc, n.Name, hosts...)
		must.Do(t, err)
		harness.ReplaceInFile(t, n.Config, "}]}", fmt.Sprintf("}, {cert_file: %s, key_file: %s}]}", cert, key))
		if n.Name == "ctl-eu" {
			console = n.AddConsole(t)
		}

		n.Launch = func(cmd *exec.Cmd) error {
			cmd.Path = must.Get(exec.LookPath("unshare"))
			cmd.Args = append([]string{"unshare", "--mount", "sh", "-ec",
				`for f in hosts nsswitch.conf; do mount --bind "$0/$f" /etc/$f; done; exec "$@"`, etc}, cmd.Args...)
			return cmd.Start()
		}
	})
	return m, console
}

// in returns a copy of the fixture that reports to the subtest t and acts for the given team.
func (f ingressFixture) in(t *testing.T, team string) ingressFixture {
	f.t, f.team = t, team
	return f
}

func (f ingressFixture) eventually(what string, try func() error) {
	f.t.Helper()
	harness.Eventually(f.t, 3*harness.DoneWithin, what, try) // a dozen scenarios queue for one controller
}

func teamZone(team string) string {
	return fmt.Sprintf(`{kind: Zone, name: %s, editors: {groups: [service/ingress], hosts: ["*.%[1]s.localhost"],
  identity_providers: [dev], upstreams: [{region: eu, to: ["*.%[1]s.svc.cluster.local"]},
    {region: us, to: ["*.%[1]s.svc.cluster.local"]}]}}`, team)
}

// meshService returns a Service that accepts the tokens of a Kubernetes service account.
func (f ingressFixture) meshService(name, account, ruleFields string) string {
	return fmt.Sprintf(`{kind: Service, name: %s, groups: [%[1]s], tokens: [{issuer: %q, keys: %q,
  claims: {sub: "system:serviceaccount:default:%s"}%s}]}`,
		name, kubeIssuer, f.kube.Do(f.t, http.MethodGet, "/openid/v1/jwks", ""), account, ruleFields)
}

// runAsOwner runs a CLI command, and reports a failure to the current subtest.
func (f ingressFixture) runAsOwner(args ...string) string {
	f.t.Helper()
	cli := f.mesh.CommandLine
	cli.T = f.t
	return cli.Run(args...)
}

func (f ingressFixture) applyAsOwner(resources ...string) {
	f.t.Helper()
	file := f.mesh.Write(rand.Text()+".yaml", "---\n"+strings.Join(resources, "\n---\n"))
	f.runAsOwner("apply", "--wait", "-f", file)
}

// routes returns the JSON specs of the team's stored routes whose names begin with "TEAM." + prefix, keyed
// by route name.
func (f ingressFixture) routes(prefix string) map[string]string {
	f.t.Helper()
	stored, err := iapmeshv1.NewConfigServiceClient(f.owner.Conn()).GetResources(f.t.Context(),
		&iapmeshv1.GetResourcesRequest{Kind: "Route"})
	must.Do(f.t, err)

	routes := map[string]string{}
	for _, r := range stored.Resources {
		if strings.HasPrefix(r.Name, f.team+"."+prefix) {
			routes[r.Name] = string(r.Spec)
		}
	}
	return routes
}

// routeOf returns the name of an Ingress's only route.
func (f ingressFixture) routeOf(ingress string) (name string) {
	f.t.Helper()
	routes := f.routes("k8s." + ingress + ".")
	if len(routes) != 1 {
		f.t.Fatalf("Ingress %s has the routes %v, want one", ingress, routes)
	}
	for route := range routes {
		name = route
	}
	return name
}

// auditedApplies counts the controller's applies in the audit log, including applies that changed nothing.
func (f ingressFixture) auditedApplies() (n int) {
	f.t.Helper()

	// Audit records arrive with a delay but in order, so once a new marker record is visible, all earlier
	// records are too.
	marker := "marker-" + strings.ToLower(rand.Text())
	f.runAsOwner("set", "secret", marker, "--file", f.mesh.Write(marker, "unused"))
	var log string
	f.eventually("the audit log is up to date", func() error {
		log = f.runAsOwner("query", "audit", "--kind", "admin", "--limit", "0", "-o", "json")
		return harness.Contains(log, marker)
	})

	for line := range strings.Lines(log) {
		var entry struct {
			Record struct {
				Detail struct{ Action string }
				Actor  struct{ Subject string }
			}
		}
		must.Do(f.t, json.Unmarshal([]byte(line), &entry))
		if entry.Record.Detail.Action == "apply" && entry.Record.Actor.Subject == "service/ingress" {
			n++
		}
	}
	return n
}

func (f ingressFixture) host(label string) string { return label + "." + f.team + ".localhost" }

// probe returns a function that sends a request through a proxy and checks the status. The target "app/admin"
// stands for https://app.TEAM.localhost/admin.
func (f ingressFixture) probe(target string, want int) func() error {
	label, path, _ := strings.Cut(target, "/")
	origin := "https://" + f.host(label)
	r := must.Get(http.NewRequest(http.MethodGet, origin+"/"+path, nil))
	r.Header.Set("Authorization", "Bearer "+f.kube.AccountToken(f.t, "reader", origin))

	return func() error {
		response, err := f.proxy.Do(r)
		if err != nil {
			return err
		}
		defer response.Body.Close()

		body, err := io.ReadAll(response.Body)
		if response.StatusCode != want || want == http.StatusOK && string(body) != upstreamGreeting {
			return fmt.Errorf("GET %s: status %d, want %d: %.300s", r.URL, response.StatusCode, want, body)
		}
		return err
	}
}

func (f ingressFixture) expectResponse(target string, want int) {
	f.t.Helper()
	must.Do(f.t, f.probe(target, want)())
}

func (f ingressFixture) awaitResponse(target string, want int) {
	f.t.Helper()
	f.eventually("the proxy enforces the change", f.probe(target, want))
}

// testIngress describes an Ingress. Only the name is required.
type testIngress struct {
	name       string
	class      string   // default: iapmesh
	host       string   // default: NAME.TEAM.localhost
	paths      []string // default: /
	pathType   string   // default: Prefix
	service    string   // default: web
	route      string   // the route annotation; default: allowReader
	annotation string   // another annotation, as "key: value"
	rawPath    string   // another path, as YAML
	spec       string   // another field of the spec, as "key: value"
}

func (f ingressFixture) ingressPath(name string) string {
	return "/apis/networking.k8s.io/v1/namespaces/" + f.team + "/ingresses/" + name
}

// put creates or replaces Ingresses.
func (f ingressFixture) put(ingresses ...testIngress) {
	f.t.Helper()
	for _, in := range ingresses {
		text := fmt.Sprintf(`apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: %s
  annotations:
    iapmesh.dev/route: %q
    %s
spec:
  ingressClassName: %s
  %s
  rules:
  - host: %s
    http:
      paths:
`, in.name, cmp.Or(in.route, allowReader), in.annotation, cmp.Or(in.class, "iapmesh"), in.spec, cmp.Or(in.host, f.host(in.name)))

		if in.paths == nil {
			in.paths = []string{"/"}
		}
		for _, path := range in.paths {
			text += fmt.Sprintf("      - {path: %s, pathType: %s, backend: {service: {name: %s, port: {name: http}}}}\n",
				path, cmp.Or(in.pathType, "Prefix"), cmp.Or(in.service, "web"))
		}
		if in.rawPath != "" {
			text += "      - " + in.rawPath + "\n"
		}
		f.kube.Do(f.t, http.MethodPatch, f.ingressPath(in.name), text)
	}
}

// publish creates Ingresses that have no routes yet, and waits until the status of each shows the load
// balancer's address.
func (f ingressFixture) publish(ingresses ...testIngress) {
	f.t.Helper()
	f.put(ingresses...)
	for _, in := range ingresses {
		f.awaitAddress(in.name, balancerAddress)
	}
}

func (f ingressFixture) remove(name string) {
	f.t.Helper()
	f.kube.Do(f.t, http.MethodDelete, f.ingressPath(name), "")
}

func (f ingressFixture) putService(name string) {
	f.t.Helper()
	f.kube.Do(f.t, http.MethodPost, "/api/v1/namespaces/"+f.team+"/services", fmt.Sprintf(
		"metadata: {name: %s}\nspec: {selector: {app: %[1]s}, ports: [{name: http, port: %d}]}", name, f.port))
}

// setBalancerAddress gives the proxies' Service an address, as a cloud controller would.
func (f ingressFixture) setBalancerAddress(ip string) {
	f.t.Helper()
	f.kube.Do(f.t, http.MethodPatch, "/api/v1/namespaces/default/services/mesh/status",
		"apiVersion: v1\nkind: Service\nstatus: {loadBalancer: {ingress: [{ip: "+ip+"}]}}")
}

// checkAddress compares an Ingress's status with an address, or with "" for an empty status.
func (f ingressFixture) checkAddress(name, want string) error {
	f.t.Helper()
	var ingress struct {
		Status struct {
			LoadBalancer struct{ Ingress []struct{ IP string } }
		}
	}
	must.Do(f.t, json.Unmarshal(f.kube.Do(f.t, http.MethodGet, f.ingressPath(name), ""), &ingress))

	var got []string
	for _, address := range ingress.Status.LoadBalancer.Ingress {
		got = append(got, address.IP)
	}
	if !slices.Equal(got, strings.Fields(want)) {
		return fmt.Errorf("%s/%s has the addresses %q, want %q; Events: %q", f.team, name, got, want, f.events(name))
	}
	return nil
}

func (f ingressFixture) awaitAddress(name, want string) {
	f.t.Helper()
	f.eventually("the Ingress status has the expected address", func() error { return f.checkAddress(name, want) })
}

// events returns an Ingress's Events as "TYPE REASON: MESSAGE".
func (f ingressFixture) events(name string) (events []string) {
	f.t.Helper()
	var list struct {
		Items []struct{ Type, Reason, Message string }
	}
	must.Do(f.t, json.Unmarshal(f.kube.Do(f.t, http.MethodGet, "/api/v1/namespaces/"+f.team+
		"/events?fieldSelector=involvedObject.kind=Ingress,involvedObject.name="+name, ""), &list))

	for _, e := range list.Items {
		events = append(events, e.Type+" "+e.Reason+": "+e.Message)
	}
	return events
}

// awaitEvent waits for an Event with a type and reason, such as "Warning Invalid", that mentions a text.
func (f ingressFixture) awaitEvent(name, typeAndReason, text string) {
	f.t.Helper()
	f.eventually("the expected Event is recorded for the Ingress", func() error {
		events := f.events(name)
		for _, e := range events {
			if message, ok := strings.CutPrefix(e, typeAndReason+": "); ok && strings.Contains(message, text) {
				return nil
			}
		}
		return fmt.Errorf("%s/%s has the Events %q, want %s with %q", f.team, name, events, typeAndReason, text)
	})
}

// triggerSync changes an Ingress without changing its route. The controller then notices changes in the mesh
// without waiting for its periodic sync.
func (f ingressFixture) triggerSync() {
	f.t.Helper()
	f.put(testIngress{name: "canary", annotation: "example.com/nonce: n" + rand.Text()})
}

// settle waits for a sync that starts after this call. It waits for two syncs, because the first may
// already be in progress.
func (f ingressFixture) settle() {
	f.t.Helper()
	for range 2 {
		last := f.controller.metric(f.t, lastSyncMetric)
		f.triggerSync()
		f.controller.awaitSyncAfter(f.t, last)
	}
}
