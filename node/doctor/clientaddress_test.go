package doctor_test

import (
	"crypto/ed25519"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// meshAnswer returns this mesh's JWKS response with extra fields, in which a proxy reports the client
// address that it sees.
func meshAnswer(fields string) string { return `{"keys": [{"kid": "ours"}]` + fields + `}` }

func TestDiagnoseReportsLoadBalancerThatHidesClientAddress(t *testing.T) {
	t.Parallel()
	const public, private = "198.51.100.1", "10.0.0.9" // addresses of the load balancer; the node connects from 192.0.2.2:50000
	direct := func(peer string) string { return fmt.Sprintf(`, "peer": %q`, peer) }
	forwarded := func(trusted bool, client, origin string) string {
		return fmt.Sprintf(`, "peer": "10.0.0.9:1", "forwarded": true, "trusted": %t, "client": %q, "origin": %q`,
			trusted, client, origin)
	}

	for name, tc := range map[string]struct{ dns, seen, result, says string }{
		"direct":           {public, direct("192.0.2.2:50000"), "OK", "the proxy sees the real"},
		"NAT":              {public, direct("203.0.113.5:50000"), "OK", "the proxy sees the node's public"},
		"hairpin NAT":      {public, direct("192.168.1.1:50000"), "NOT_CHECKED", "the proxy sees 192.168.1.1"},
		"container bridge": {public, direct("172.17.0.1:41000"), "NOT_CHECKED", "the proxy sees 172.17.0.1"},
		"floating address": {private, direct("10.0.0.9:50000"), "NOT_CHECKED", "the proxy sees 10.0.0.9"},
		"TCP balancer":     {private, direct("10.0.0.9:41000"), "FINDING", "a load balancer at 10.0.0.9 hides"},
		"trusted":          {public, forwarded(true, "192.0.2.2", "192.0.2.2"), "OK", "the proxy takes"},
		"not trusted": {public, forwarded(false, private, "192.0.2.2"), "FINDING",
			"the load balancer at 10.0.0.9 forwards requests, but is not in trusted_proxies"},
		"a CDN before it": {public, forwarded(true, "203.0.113.7", "192.0.2.2"), "FINDING",
			"the load balancer at 203.0.113.7 forwards"},
		"another header": {public, forwarded(true, private, ""), "FINDING", "the load balancer at 10.0.0.9 does not"},
		"no answer":      {public, "", "NOT_CHECKED", "the proxy does not report"},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				w := newTestMesh(t, []string{"app.test"}, "eu/px")
				w.simulateNetwork(tc.dns, map[string]port{tc.dns + ":443": server(t, true, 200, meshAnswer(tc.seen))})
				w.nodes["px"].Key = ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))

				wantChecks(t, w.diagnose(), fmt.Sprintf("%s dns client address through %s:443 [eu/px] %s", tc.result,
					tc.dns, tc.says))
			})
		})
	}
}

func TestDiagnoseProbesPort80UnlessHSTSIsEnabled(t *testing.T) {
	t.Parallel()
	const dns, object = "198.51.100.1", " dns plain HTTP at 198.51.100.1:80"
	for name, tc := range map[string]struct {
		port80 port
		hsts   time.Duration
		result string
	}{
		"open":       {open, 0, "OK"},
		"refused":    {closed, 0, "NOT_CHECKED"},
		"dropped":    {dropped, 0, "NOT_CHECKED"},
		"only HTTPS": {closed, time.Hour, ""},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				w := newTestMesh(t, []string{"app.test"}, "eu/px")
				w.simulateNetwork(dns, map[string]port{dns + ":443": server(t, true, 200, meshAnswer("")), dns + ":80": tc.port80})
				w.view.Config.Settings.HSTS = resource.Duration(tc.hsts)

				got := w.diagnose()
				if tc.result != "" {
					wantChecks(t, got, tc.result+object)
				} else if all := strings.Join(got, "\n"); strings.Contains(all, object) {
					t.Errorf("want no check of port 80 when HSTS is set, got:\n%s", all)
				}
			})
		})
	}
}

func TestDiagnoseReportsConsoleHostsWithoutListener(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newTestMesh(t, []string{"app.test"}, "eu/px")
		w.view.Config.Settings.Console.Hosts = []string{"console.test"}
		wantChecks(t, w.diagnose(), "FINDING nodes the console [] Settings has console.hosts (console.test), but no")

		w.nodes["ctl"].Hosts.Console = oneFile{}
		wantChecks(t, w.diagnose(), "OK nodes the console")

		w.nodes["ctl"] = nil // the node does not answer
		wantChecks(t, w.diagnose(), "NOT_CHECKED nodes the console")
	})
}

func TestConsoleCheckIsInconclusiveIfConnectionIsRefused(t *testing.T) {
	t.Parallel()
	const dns = "198.51.100.1"
	for name, console := range map[string]port{"open": open, "refused": closed, "dropped": dropped} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T) {
				w := newTestMesh(t, []string{"app.test"}, "eu/px")
				w.simulateNetwork(dns, map[string]port{dns + ":443": server(t, true, 200, meshAnswer("")), dns + ":8443": console})
				w.view.Config.Settings.Console.Hosts = []string{"console.test"}

				got := strings.Join(w.diagnose(), "\n")
				if strings.Contains(got, "NOT_CHECKED dns the console at console.test") != (name == "refused") {
					t.Errorf("want NOT_CHECKED for the console only if its port refuses connections, got:\n%s", got)
				}
			})
		})
	}
}

func TestDiagnoseIncludesWarningsFromNodeSelfCheck(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newTestMesh(t, []string{"app.test"}, "eu/px")
		w.nodes["px"].SelfCheck = func() []*iapmeshv1.Warning {
			return []*iapmeshv1.Warning{{Kind: iapmeshv1.WarningKind_WARNING_KIND_RESTART, Subject: "px", Text: "no key"}}
		}
		wantChecks(t, w.diagnose(), "FINDING warnings node px [eu/px] no key")
	})
}
