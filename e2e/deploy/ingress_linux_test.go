package deploy_test

import (
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// TestIngressControllerSyncsRoutesFromRealAPIServer runs the controller against a real API server and mesh, under the chart's RBAC rules.
func TestIngressControllerSyncsRoutesFromRealAPIServer(t *testing.T) {
	t.Parallel()

	// Each scenario is a team. They share one controller, and leave their invalid Ingresses behind, so they also
	// show that one team's mistakes never block another team.
	concurrent := map[string]func(ingressFixture){
		"publish":     ingressIsPublished,
		"rbac":        controllerHasLeastPrivilege,
		"invalid":     invalidEditFailsClosed,
		"conflict":    hostBelongsToOneIngress,
		"namespace":   zoneRejectsOtherNamespace,
		"narrowed":    narrowedZoneLosesRoutes,
		"refused":     leaderRefusalBlocksNoOtherIngress,
		"policy":      undeletableRouteDeniesEveryone,
		"foreign":     foreignObjectsAreUntouched,
		"manual-edit": manualEditsAreReverted,
		"owner":       controllerRefusesOwnerRole,
		"other-tools": onlyForeignRestrictionsCloseIngresses,
		"provider":    addingProviderListsAffectedIngresses,
		"suspended":   suspendedZoneKeepsAddresses,
	}
	sequential := []struct {
		team string
		run  func(ingressFixture)
	}{
		{"one-commit", routesChangeInOneCommit},
		{"restart", restartAndChurnWriteNothing},
		{"downtime", downtimeLosesNothing},
		{"session", controllerReplacesRevokedSession},
		{"second-cluster", secondClusterWaitsForHandover},
		{"failover", controllerFollowsNewLeader},
		{"restore", controllerRepairsRestoredMesh},
	}

	teams := append(slices.Sorted(maps.Keys(concurrent)), "outsider")
	for _, s := range sequential {
		teams = append(teams, s.team)
	}
	f := startIngressFixture(t, teams, "web", "other")
	f.controller.start(t)
	f.controller.awaitSyncAfter(t, 0)

	// The scenarios mostly wait, so they do not queue for the few slots of t.Parallel.
	var wg sync.WaitGroup
	for team, run := range concurrent {
		wg.Go(func() { t.Run(team, func(t *testing.T) { run(f.in(t, team)) }) })
	}
	wg.Wait()

	// Some teams ask for changes that the leader refuses. The controller's own calls cause no refusal.
	refusals := f.runAsOwner("query", "audit", "--user", "service/ingress", "--decision", "deny", "-o", "json")
	for line := range strings.Lines(refusals) {
		if !strings.Contains(line, "ConfigService/Apply") || strings.Contains(line, "route/publish.") {
			t.Errorf("unexpected denial in the audit log, want only refused Apply calls of the invalid scenarios: %s", line)
		}
	}

	for _, s := range sequential {
		if !t.Run(s.team, func(t *testing.T) { s.run(f.in(t, s.team)) }) {
			return // the controller or a node may still be down
		}
	}
}

func ingressIsPublished(f ingressFixture) {
	f.publish(testIngress{name: "app"}, testIngress{name: "sso", route: allowStaff, spec: "tls: [{secretName: sso}]"})
	f.expectResponse("app", http.StatusOK) // no waiting: the Ingress status already says that the route is in force
	f.expectResponse("sso", http.StatusForbidden)
	f.awaitEvent("app", "Normal Published", "")
	f.awaitEvent("sso", "Normal TLSIgnored", "")

	browser := dev.NewBrowser(f.mesh.ClientConfig(f.mesh.Named("px-us").Dial))
	defer browser.Client.CloseIdleConnections()
	page, err := browser.SignIn(f.t.Context(), "https://"+f.host("sso")+"/", harness.UserName(0)+"@example.com", harness.UserSecret)
	must.Do(f.t, err)
	must.Do(f.t, harness.Contains(string(must.Get(harness.ReadAnswer(page)).Body), upstreamGreeting))

	f.put(testIngress{name: "app", route: allowStaff})
	f.remove("sso")
	f.awaitResponse("app", http.StatusForbidden)
	f.awaitResponse("sso", http.StatusNotFound)
}

func controllerHasLeastPrivilege(f ingressFixture) {
	const namespace = "/api/v1/namespaces/default"
	f.kube.Do(f.t, http.MethodPost, namespace+"/secrets", "metadata: {name: apps}")
	account := f.kube
	account.Token = f.kube.AccountToken(f.t, controllerAccount, kubeIssuer)
	account.AccountToken(f.t, controllerAccount, "iapmesh:admin@mesh.test")

	for _, r := range []struct{ method, path string }{
		{http.MethodGet, "/api/v1/secrets"},
		{http.MethodGet, namespace + "/secrets"},
		{http.MethodGet, namespace + "/secrets?watch=true&timeoutSeconds=1"},
		{http.MethodGet, namespace + "/secrets/apps"},
		{http.MethodPost, namespace + "/serviceaccounts/reader/token"},
		{http.MethodPost, "/api/v1/namespaces/" + f.team + "/serviceaccounts/" + controllerAccount + "/token"},
		{http.MethodPost, namespace + "/pods"},
		{http.MethodPatch, namespace + "/services/mesh"},
		{http.MethodPatch, f.ingressPath("app")},
		{http.MethodDelete, f.ingressPath("app")},
	} {
		if status, _ := account.Try(f.t, r.method, r.path, ""); status != http.StatusForbidden {
			f.t.Errorf("%s %s: status %d, want 403", r.method, r.path, status)
		}
	}
}

func invalidEditFailsClosed(f ingressFixture) {
	edits := map[string]testIngress{ // keyed by the text that the Event must mention
		"alow":                        {name: "typo", route: "alow: []"},
		"Exact":                       {name: "exact", pathType: "Exact"},
		"nginx.ingress.kubernetes.io": {name: "nginx", annotation: "nginx.ingress.kubernetes.io/auth-type: basic"},
		"anyone":                      {name: "public", route: "allow: [{anyone: true}]"},
		"elsewhere.localhost":         {name: "moved", host: "elsewhere.localhost"},
		"other":                       {name: "backend", service: "other"}, // the test deletes this Service
	}
	var valid []testIngress
	for _, in := range edits {
		valid = append(valid, testIngress{name: in.name, service: in.service})
	}
	f.publish(valid...)

	f.put(slices.Collect(maps.Values(edits))...)
	f.kube.Do(f.t, http.MethodDelete, "/api/v1/namespaces/"+f.team+"/services/other", "")
	f.put(testIngress{name: "new", pathType: "Exact"})
	f.publish(testIngress{name: "good"})

	for why, in := range edits {
		f.awaitEvent(in.name, "Warning Invalid", why)
		if in.host == "" {
			f.awaitResponse(in.name, http.StatusForbidden)
			must.Do(f.t, f.checkAddress(in.name, balancerAddress))
		} else {
			f.awaitAddress(in.name, "")
			f.awaitResponse(in.name, http.StatusNotFound) // the Ingress has given up its old host
		}
	}
	f.awaitEvent("new", "Warning Invalid", "Exact")
	f.expectResponse("new", http.StatusNotFound)
	f.expectResponse("good", http.StatusOK)

	f.putService("other")
	f.put(valid...)
	for _, in := range valid {
		f.awaitResponse(in.name, http.StatusOK)
	}
}

func hostBelongsToOneIngress(f ingressFixture) {
	f.publish(testIngress{name: "earlier"}, testIngress{name: "holder", route: allowStaff})

	f.t.Log("not even an older Ingress can add a path to the holder's host")
	f.put(testIngress{name: "earlier", host: f.host("holder"), paths: []string{"/open"}})
	f.awaitEvent("earlier", "Warning HostConflict", f.host("holder"))
	f.awaitAddress("earlier", "")
	f.expectResponse("holder/open", http.StatusForbidden)
	must.Do(f.t, f.checkAddress("holder", balancerAddress))

	f.t.Log("an invalid holder keeps its host")
	f.put(testIngress{name: "holder", pathType: "Exact"})
	f.awaitEvent("holder", "Warning Invalid", "Exact")
	f.expectResponse("holder/open", http.StatusForbidden)

	f.remove("holder")
	f.awaitAddress("earlier", balancerAddress)
	f.expectResponse("holder/open", http.StatusOK)
}

func zoneRejectsOtherNamespace(f ingressFixture) {
	outsider := f.in(f.t, "outsider")
	outsider.put(testIngress{name: "app", host: f.host("app")})
	outsider.awaitEvent("app", "Warning Invalid", "*."+f.team+".svc.cluster.local")
	f.expectResponse("app", http.StatusNotFound)

	f.t.Log("the rejected Ingress does not reserve the host")
	f.publish(testIngress{name: "app", route: allowStaff})
	f.expectResponse("app", http.StatusForbidden)
	must.Do(f.t, outsider.checkAddress("app", ""))
}

func narrowedZoneLosesRoutes(f ingressFixture) {
	f.publish(testIngress{name: "kept"}, testIngress{name: "host"}, testIngress{name: "upstream", service: "other"})

	f.applyAsOwner(strings.NewReplacer("*."+f.team+".svc", "web."+f.team+".svc",
		`"`+f.host("*")+`"`, f.host("kept")+", "+f.host("upstream")).Replace(teamZone(f.team)))
	f.triggerSync()
	for _, name := range []string{"host", "upstream"} {
		f.awaitResponse(name, http.StatusNotFound)
		f.awaitEvent(name, "Warning Invalid", "")
		f.awaitAddress(name, "")
	}
	f.expectResponse("kept", http.StatusOK)

	f.applyAsOwner(teamZone(f.team))
	f.triggerSync()
	f.awaitResponse("host", http.StatusOK)
	f.awaitResponse("upstream", http.StatusOK)
}

func leaderRefusalBlocksNoOtherIngress(f ingressFixture) {
	// Only the leader resolves references between resources.
	const unknown, late = "allow: [{services: [reader, unknown]}]", "allow: [{services: [reader, late]}]"
	f.publish(testIngress{name: "edited"}, testIngress{name: "tightened"})

	f.put(testIngress{name: "edited", route: unknown}, testIngress{name: "new", route: late},
		testIngress{name: "tightened", route: allowStaff})
	f.publish(testIngress{name: "good"})
	f.expectResponse("tightened", http.StatusForbidden)

	f.awaitEvent("edited", "Warning Invalid", "unknown")
	f.awaitResponse("edited", http.StatusForbidden)
	must.Do(f.t, f.checkAddress("edited", balancerAddress))
	f.awaitEvent("new", "Warning Invalid", "late")
	f.expectResponse("new", http.StatusNotFound)

	f.t.Log("the unchanged Ingress is published once the leader accepts it")
	f.applyAsOwner("{kind: Service, name: late}")
	f.triggerSync()
	f.awaitResponse("new", http.StatusOK)
}

func undeletableRouteDeniesEveryone(f ingressFixture) {
	f.publish(testIngress{name: "released"}, testIngress{name: "pinned"}, testIngress{name: "moved"})
	names := []string{"released", "pinned", "moved"}
	var policies []string
	for _, name := range names {
		policies = append(policies, fmt.Sprintf(`{kind: Policy, name: %s,
  cedar: '@id("%[1]s") permit (principal == Service::"reader", action, resource in Route::%q);'}`, name, f.routeOf(name)))
	}
	f.applyAsOwner(policies...)

	f.remove("released")
	f.remove("pinned")
	f.put(testIngress{name: "moved", host: f.host("new")})
	f.publish(testIngress{name: "good"})
	for _, name := range names {
		f.awaitResponse(name, http.StatusForbidden)
	}

	f.runAsOwner("delete", "policy", "released")
	f.triggerSync()
	f.awaitResponse("released", http.StatusNotFound)
}

// manualRoute returns a hand-written route, in a Zone that would let the controller change it.
func (f ingressFixture) manualRoute(name, label string) string {
	return fmt.Sprintf(`{kind: Route, name: %s, zone: %s, hosts: [%s], %s,
  upstreams: [{url: "http://web.%[2]s.svc.cluster.local.:%[5]d", region: eu}]}`, name, f.team, f.host(label), allowReader, f.port)
}

func foreignObjectsAreUntouched(f ingressFixture) {
	// A controller with another class and region stands for another cluster.
	other := f.newController("--ingress-class", "other", "--region", "us")
	other.start(f.t)
	f.publish(testIngress{name: "theirs", class: "other"})
	f.awaitEvent("theirs", "Normal Published", "")
	other.stop(f.t)

	f.applyAsOwner(f.manualRoute(f.team+".manual", "manual"), f.manualRoute(f.team+".k8s.notes", "notes"))
	routes, events := f.routes(""), f.events("theirs")

	for _, label := range []string{"theirs", "manual"} {
		f.put(testIngress{name: "takes-" + label, host: f.host(label), paths: []string{"/sub"}, route: allowStaff})
	}
	for _, label := range []string{"theirs", "manual"} {
		f.awaitEvent("takes-"+label, "Warning HostConflict", f.host(label))
		f.awaitResponse(label+"/sub", http.StatusOK)
	}

	if got := f.routes(""); len(got) != 3 || !maps.Equal(got, routes) {
		f.t.Errorf("routes = %v, want these three unchanged: %v", got, routes)
	}
	if got := f.events("theirs"); !slices.Equal(got, events) {
		f.t.Errorf("Events of the other class's Ingress = %q, want them unchanged: %q", got, events)
	}
	must.Do(f.t, f.checkAddress("theirs", balancerAddress))
}

func manualEditsAreReverted(f ingressFixture) {
	f.publish(testIngress{name: "edited", route: allowStaff}, testIngress{name: "deleted"})

	f.applyAsOwner(f.manualRoute(f.routeOf("edited"), "edited"))
	f.runAsOwner("delete", "route", f.routeOf("deleted"), "--wait")
	f.triggerSync()
	f.awaitResponse("edited", http.StatusForbidden)
	f.awaitResponse("deleted", http.StatusOK)

	f.t.Log("a forbid policy works as an emergency stop")
	f.applyAsOwner(fmt.Sprintf(`{kind: Policy, name: stop, cedar: '@id("stop") forbid (principal, action, resource in Zone::%q);'}`, f.team))
	f.publish(testIngress{name: "later"})
	f.expectResponse("deleted", http.StatusForbidden)
	f.expectResponse("later", http.StatusForbidden)
}

// roleSettings returns the Settings of a single-node mesh, given a field such as "owners: [GROUP]".
func roleSettings(roles string) string {
	return `{kind: Settings, name: mesh, issuer: "https://auth.localhost", sign_in_host: auth.localhost, regions: [eu, us],
  console: {hosts: [console.localhost], command_line: true, ` + roles + "}}"
}

func controllerRefusesOwnerRole(f ingressFixture) {
	f.mesh, f.console = startConsoleNode(f.t)
	f.applyAsOwner(f.meshService("ingress", controllerAccount, ""), f.meshService("reader", "reader", ""),
		strings.Replace(teamZone(f.team), "[dev]", "[]", 1), roleSettings("owners: [service/ingress]"))

	f.expectRefusalToSync("as an owner")
	if all := f.runAsOwner("get", "all"); strings.Contains(all, ".k8s.") {
		f.t.Errorf("the controller wrote a route although it has the owner role, want none:\n%s", all)
	}
}

// expectRefusalToSync runs another controller with its own class, and checks that it stays unready for the
// given reason.
func (f ingressFixture) expectRefusalToSync(reason string) {
	f.t.Helper()
	f.put(testIngress{name: "app", class: f.team})
	c := f.newController("--ingress-class", f.team)
	c.start(f.t)
	defer c.stop(f.t)

	c.awaitUnready(f.t, reason)
	f.awaitEvent("app", "Warning NotSynced", "")
	must.Do(f.t, f.checkAddress("app", ""))
	for _, name := range []string{lastSyncMetric, "iapmesh_ingress_applies_total"} {
		if got := c.metric(f.t, name); got != 0 {
			f.t.Errorf("%s = %v, want 0", name, got)
		}
	}
}
