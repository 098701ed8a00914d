package deploy_test

import (
	"bytes"
	"crypto/tls"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// These scenarios of TestIngressControllerSyncsRoutesFromRealAPIServer count writes or disrupt shared processes, so they run one at a time.

func routesChangeInOneCommit(f ingressFixture) {
	f.publish(testIngress{name: "app", paths: []string{"/kept", "/removed"}})

	writes := f.writesDuring(func() {
		f.put(testIngress{name: "app", paths: []string{"/kept", "/added"}, route: allowStaff})
		f.awaitResponse("app/added", http.StatusForbidden)
		f.expectResponse("app/kept", http.StatusForbidden)
		f.expectResponse("app/removed", http.StatusNotFound)
	})
	if writes.applies != 1 {
		f.t.Errorf("the edit took %d applies, want 1", writes.applies)
	}
	must.Do(f.t, harness.Contains(f.runAsOwner("history"), f.team+"/app"))
}

func restartAndChurnWriteNothing(f ingressFixture) {
	f.put(testIngress{name: "invalid", pathType: "Exact"})
	f.publish(testIngress{name: "canary"})
	f.settle()

	f.expectNoWrites(func() {
		f.controller.start(f.t)
		f.controller.awaitSyncAfter(f.t, 0)

		// Replacing a pod changes the Service's EndpointSlice.
		for _, pod := range []string{"10.244.0.2", "10.244.0.3"} {
			f.kube.Do(f.t, http.MethodPatch, "/apis/discovery.k8s.io/v1/namespaces/"+f.team+"/endpointslices/web", `
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: web, labels: {kubernetes.io/service-name: web}}
addressType: IPv4
endpoints: [{addresses: [`+pod+`]}]`)
		}
		f.settle()
	})
}

func downtimeLosesNothing(f ingressFixture) {
	t, c := f.t, f.controller
	f.publish(testIngress{name: "kept"}, testIngress{name: "deleted"}, testIngress{name: "reclassed"})
	routes := f.routes("")

	t.Log("requests need neither the API server nor the controller")
	c.api.down.Store(true)
	c.api.CloseClientConnections()
	f.expectResponse("kept", http.StatusOK)
	c.stop(t)
	f.expectResponse("kept", http.StatusOK)
	c.api.down.Store(false)

	f.remove("deleted")
	f.put(testIngress{name: "reclassed", class: "nginx"})

	t.Log("an incomplete list changes nothing")
	partial := map[string]*ingressController{"ingresses": f.newController(), "services": f.newController()}
	for resource, p := range partial {
		p.api.truncated.Store(&resource)
		p.start(t)
	}
	for resource, p := range partial {
		// With client-go's backoff, three attempts take longer than the controller waits before a sync.
		f.eventually("the controller retries its list of "+resource, func() error {
			if n := p.api.failedLists.Load(); n < 3 {
				return fmt.Errorf("%d attempts", n)
			}
			return nil
		})
		p.awaitUnready(t, "")
		p.stop(t)
	}
	if got := f.routes(""); !maps.Equal(got, routes) {
		t.Errorf("routes after the incomplete lists = %v, want them unchanged: %v", got, routes)
	}

	t.Log("the controller catches up")
	c.start(t)
	f.awaitResponse("deleted", http.StatusNotFound)
	f.awaitResponse("reclassed", http.StatusNotFound)
	f.expectResponse("kept", http.StatusOK)
}

// newestSession returns the session of the controller that signed in last.
func (f ingressFixture) newestSession() *iapmeshv1.AdminSession {
	f.t.Helper()
	admins, err := iapmeshv1.NewAdminServiceClient(f.owner.Conn()).ListAdmins(f.t.Context(), &iapmeshv1.ListAdminsRequest{})
	must.Do(f.t, err)
	if len(admins.Sessions) == 0 {
		f.t.Fatal("the controller has no valid session")
	}
	return admins.Sessions[len(admins.Sessions)-1]
}

func controllerReplacesRevokedSession(f ingressFixture) {
	tokens := f.controller.api.tokens.Load()
	f.runAsOwner("revoke", "session", f.newestSession().Id, "--wait")

	f.publish(testIngress{name: "app"})
	f.expectResponse("app", http.StatusOK)
	if f.controller.api.tokens.Load() == tokens {
		f.t.Error("the controller did not request a new token after its session was revoked")
	}
}

func controllerFollowsNewLeader(f ingressFixture) {
	leader := f.mesh.Named("ctl-ap")
	f.eventually("the leadership is transferred", func() error {
		_, err := f.mesh.Try("transfer", "leader", leader.Name)
		return err
	})
	f.publish(testIngress{name: "app"})

	f.t.Log("the leader crashes")
	must.Do(f.t, leader.Cmd.Process.Kill())
	leader.ExitCode()
	f.put(testIngress{name: "app", route: allowStaff})
	f.awaitResponse("app", http.StatusForbidden)

	leader.Start(leader.Program)
	f.eventually("the former leader is ready", leader.Readyz)
}

func controllerRepairsRestoredMesh(f ingressFixture) {
	f.publish(testIngress{name: "kept"}, testIngress{name: "tightened"}, testIngress{name: "deleted"})
	f.runAsOwner("save", "snapshot", "--out", "mesh.snapshot")

	f.remove("deleted")
	f.put(testIngress{name: "tightened", route: allowStaff})
	f.publish(testIngress{name: "added"})

	f.t.Log("the mesh refuses the controller until the restore is confirmed")
	f.runAsOwner("restore", "snapshot", "mesh.snapshot")
	f.routeOf("deleted") // fails unless the restore brought the route back
	f.put(testIngress{name: "pending"})
	f.awaitEvent("pending", "Warning NotSynced", "")
	f.controller.awaitUnready(f.t, "")
	must.Do(f.t, f.checkAddress("pending", ""), f.checkAddress("kept", balancerAddress))

	f.eventually("the restore is confirmed", func() error {
		_, digest, _ := strings.Cut(f.runAsOwner("get", "restore"), "confirm --list ")
		_, err := f.mesh.Try("confirm", "--list", strings.TrimSpace(digest))
		return err
	})
	f.triggerSync()
	f.awaitAddress("pending", balancerAddress)
	f.awaitResponse("added", http.StatusOK)
	f.expectResponse("kept", http.StatusOK)
	f.expectResponse("tightened", http.StatusForbidden)
	f.expectResponse("deleted", http.StatusNotFound)
}

// shortenSessions returns the address of a relay to the console that reports an earlier expiry for each new
// session. In the mesh itself, a Service's session always lasts an hour.
func (f ingressFixture) shortenSessions(life time.Duration) string {
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "https", Host: f.console})
	proxy.Transport = &http.Transport{DisableKeepAlives: true,
		TLSClientConfig: &tls.Config{RootCAs: f.mesh.CA.Pool(), ServerName: harness.MixedConsoleHost}}

	expiry := regexp.MustCompile(`"expires_at": ?"[^"]+"`)
	proxy.ModifyResponse = func(r *http.Response) error {
		defer r.Body.Close()
		body, err := io.ReadAll(r.Body)
		body = expiry.ReplaceAll(body, fmt.Appendf(nil, `"expires_at":%q`, time.Now().Add(life).Format(time.RFC3339)))
		r.Body = io.NopCloser(bytes.NewReader(body))
		r.Header.Del("Content-Length")
		return err
	}

	cert, key, err := f.mesh.CA.WriteLeaf(f.t.TempDir(), "relay", harness.MixedConsoleHost)
	must.Do(f.t, err)
	relay := httptest.NewUnstartedServer(proxy)
	relay.TLS = &tls.Config{Certificates: []tls.Certificate{must.Get(tls.LoadX509KeyPair(cert, key))}}
	relay.StartTLS()
	f.t.Cleanup(relay.Close)
	return relay.Listener.Addr().String()
}

// TestReleaseIngressControllerTimersRenewSessionAndResync covers what takes real time: session renewal and the periodic sync.
func TestReleaseIngressControllerTimersRenewSessionAndResync(t *testing.T) {
	harness.NeedsReleaseTools(t)
	t.Parallel()
	f := startIngressFixture(t, []string{"shop"}, "web")
	const life = 80 * time.Second // chosen so that a periodic sync falls in the last third of the session
	c := f.newController("--console-address", f.shortenSessions(life))
	f.controller = c
	c.start(t)
	f.publish(testIngress{name: "app"})
	f.awaitEvent("app", "Normal Published", "")
	c.awaitSyncAfter(t, 0)

	t.Log("an idle controller outlives its session, stays ready and writes nothing")
	expiry := f.newestSession().CreatedAt.AsTime().Add(life)
	f.expectNoWrites(func() {
		harness.Eventually(t, 3*time.Minute, "a sync follows the session's expiry", func() error {
			if status, why := c.get(t, "/readyz"); status != http.StatusOK {
				t.Fatalf("/readyz of the idle controller = %d %s, want 200", status, why)
			}
			if last := time.Unix(int64(c.metric(t, lastSyncMetric)), 0); !last.After(expiry) {
				return fmt.Errorf("the last sync was at %v, and the session ends at %v", last, expiry)
			}
			return nil
		})
	})
	if n, at := c.api.tokens.Load(), f.newestSession().CreatedAt.AsTime(); n != 2 || !at.Before(expiry) {
		t.Errorf("got %d sign-ins, the last at %v; want one renewal before %v", n, at, expiry)
	}

	t.Log("the periodic sync reverts a manual edit")
	f.runAsOwner("delete", "route", f.routeOf("app"), "--wait")
	f.awaitResponse("app", http.StatusOK)

	t.Log("the controller reports an outage of the API server, and catches up without a restart")
	c.api.down.Store(true)
	c.api.CloseClientConnections()
	f.setBalancerAddress("192.0.2.20")
	c.awaitUnready(t, "ingresses")
	f.expectResponse("app", http.StatusOK)
	c.api.down.Store(false)
	f.awaitAddress("app", "192.0.2.20")
}
