package deploy_test

import (
	"fmt"
	"maps"
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// These scenarios of TestIngressControllerSyncsRoutesFromRealAPIServer cover migrating existing Ingresses, identity providers and
// clusters to a mesh.

func onlyForeignRestrictionsCloseIngresses(f ingressFixture) {
	const solver = "{path: /.well-known/acme-challenge/token, pathType: Exact, " +
		"backend: {service: {name: cm-acme-http-solver-x7k2p, port: {number: 8089}}}}"
	f.put(testIngress{name: "haproxy", annotation: "haproxy.org/allow-list: 198.51.100.0/24"})
	f.publish(testIngress{name: "renewing", rawPath: solver},
		testIngress{name: "backend", service: "other"},
		// The paths and annotations are the defaults of Harbor's chart.
		testIngress{name: "harbor", paths: []string{"/api/", "/service/", "/v2/", "/c/", "/"}, annotation: `
    ingress.kubernetes.io/ssl-redirect: "true"
    ingress.kubernetes.io/proxy-body-size: "0"
    nginx.ingress.kubernetes.io/ssl-redirect: "true"
    nginx.ingress.kubernetes.io/proxy-body-size: "0"`})
	f.kube.Do(f.t, http.MethodPatch, "/api/v1/namespaces/"+f.team+"/services/other",
		"apiVersion: v1\nkind: Service\nmetadata: {annotations: {konghq.com/plugins: office-only}}")

	f.awaitEvent("haproxy", "Warning Invalid", "haproxy.org/allow-list")
	f.awaitEvent("backend", "Warning Invalid", "konghq.com/plugins on the Service other")
	f.awaitEvent("renewing", "Warning SolverIgnored", "")
	f.awaitResponse("backend", http.StatusForbidden)
	f.expectResponse("haproxy", http.StatusNotFound)
	for _, target := range []string{"renewing", "harbor", "harbor/v2/", "harbor/c/login"} {
		f.expectResponse(target, http.StatusOK)
	}
	if events := strings.Join(f.events("harbor"), "\n"); strings.Contains(events, "Warning") {
		f.t.Errorf("Harbor's Ingress has a Warning Event, want none:\n%s", events)
	}
}

func addingProviderListsAffectedIngresses(f ingressFixture) {
	f.applyAsOwner(strings.Replace(teamZone(f.team), "[dev]", "[]", 1))
	f.publish(testIngress{name: "everyone", route: "allow: [{authenticated: true}]"}, testIngress{name: "machines"})

	file := f.mesh.Write("wider-zone.yaml", "---\n"+teamZone(f.team))
	diff, _ := f.mesh.Try("diff", "-f", file) // diff exits with an error when it finds differences, which are expected here
	must.Do(f.t, harness.Contains(diff, "may open 1 Ingress ("+f.team+"/everyone) to users of dev"))
	must.Do(f.t, harness.Contains(f.runAsOwner("apply", "-f", file, "-o", "json"),
		"access 1 Ingress: "+f.team+"/everyone."))
}

func suspendedZoneKeepsAddresses(f ingressFixture) {
	f.publish(testIngress{name: "app"})

	f.applyAsOwner(strings.Replace(teamZone(f.team), "[service/ingress]", "[]", 1))
	f.triggerSync()
	f.awaitEvent("app", "Warning Invalid", "previous rules still apply")
	f.expectResponse("app", http.StatusOK)
	must.Do(f.t, f.checkAddress("app", balancerAddress))
}

// addControllerAccount creates a service account for which the controller may request tokens.
func (f ingressFixture) addControllerAccount(name string) {
	f.t.Helper()
	const rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/"
	metadata := "metadata: {name: " + name + "}\n"

	f.kube.Do(f.t, http.MethodPost, "/api/v1/namespaces/default/serviceaccounts", metadata)
	f.kube.Do(f.t, http.MethodPost, rbac+"roles", metadata+
		`rules: [{apiGroups: [""], resources: [serviceaccounts/token], resourceNames: [`+name+`], verbs: [create]}]`)
	f.kube.Do(f.t, http.MethodPost, rbac+"rolebindings", metadata+"roleRef: {kind: Role, name: "+name+"}\n"+
		"subjects: [{kind: ServiceAccount, namespace: default, name: "+controllerAccount+"}]")
}

func secondClusterWaitsForHandover(f ingressFixture) {
	zoneFor := func(editors string) string {
		return strings.Replace(teamZone(f.team), "[service/ingress]", "["+editors+"], max_routes: 200", 1)
	}
	f.applyAsOwner(zoneFor("service/ingress"))

	// Create 101 routes, because one page of the history lists at most 100 routes of a change.
	var paths []string
	for i := range 101 {
		paths = append(paths, fmt.Sprint("/", i))
	}
	f.publish(testIngress{name: "app"}, testIngress{name: "many", paths: paths})
	routes := f.routes("")

	// A controller with a different ingress class and Service simulates a second, empty cluster in the same
	// region.
	f.addControllerAccount("second")
	f.applyAsOwner(f.meshService("second", "second", ", admin_only: true"),
		zoneFor("service/ingress, service/second"))
	second := f.newController("--ingress-class", "second", "--service", "second",
		"--service-account", "default/second")
	second.start(f.t)
	defer second.stop(f.t)

	second.awaitUnready(f.t, "Service/ingress")
	if got := f.routes(""); !maps.Equal(got, routes) {
		f.t.Errorf("after the second controller started, the zone has %d routes, want the original %d unchanged",
			len(got), len(routes))
	}

	f.t.Log("the first controller still manages its routes")
	f.remove("many")
	f.awaitResponse("many/0", http.StatusNotFound)

	f.t.Log("the second controller takes over once the first is no longer an editor")
	f.applyAsOwner(zoneFor("service/second"))
	f.put(testIngress{name: "successor", class: "second", host: f.host("app"), route: allowStaff})
	f.awaitAddress("successor", balancerAddress)
	f.expectResponse("app", http.StatusForbidden)
	second.awaitSyncAfter(f.t, 0)
	f.remove("app")
}
