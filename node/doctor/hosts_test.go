package doctor_test

import (
	"crypto/tls"
	"crypto/x509"
	"maps"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/doctor"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/certtest"
)

// certFiles holds a self-signed certificate for each host name.
type certFiles map[string]*tls.Certificate

// newCertFiles creates a 90-day certificate for each name, with the given number of days left. The returned
// pool trusts all of them.
func newCertFiles(days map[string]int) (certFiles, *x509.CertPool) {
	out, roots := certFiles{}, x509.NewCertPool()
	for name, left := range days {
		c := certtest.SelfSigned(&x509.Certificate{DNSNames: []string{name},
			NotBefore: time.Now().AddDate(0, 0, left-90), NotAfter: time.Now().AddDate(0, 0, left)})
		out[name] = c.TLS()
		roots.AddCert(c.Certificate)
	}
	return out, roots
}

func (f certFiles) Names() []string { return slices.Sorted(maps.Keys(f)) }

func (certFiles) Alternatives(string) []*keypair.Pair { return nil }

func (f certFiles) Shown(name string) (*tls.Certificate, string) {
	if _, domain, _ := strings.Cut(name, "."); f[name] == nil {
		name = "*." + domain
	}
	return f[name], name + ".crt"
}

func TestEachCertificateOfAWildcardHostIsChecked(t *testing.T) {
	t.Parallel()
	view := newTestMesh(t, []string{"*.wild.test", "*.some.test"}, "eu/px").view
	users, roots := newCertFiles(map[string]int{"auth.localhost": 90, "*.wild.test": 3, "a.wild.test": 90,
		"a.some.test": 90, "b.some.test": 3})
	hosts := doctor.Hosts{NodeID: "px", Users: users}

	wantChecks(t, formatChecks(t, hosts.Check(view, time.Now(), roots)), "FINDING certificates host *.wild.test",
		"OK certificates host a.wild.test", "NOT_CHECKED certificates host *.some.test",
		"OK certificates host a.some.test", "FINDING certificates host b.some.test")
	if got := hosts.Failing(view, time.Now()); len(got) != 2 || !got[0].Expires || !got[1].Expires {
		t.Errorf("Failing = %v, want two expiry warnings", got)
	}
}

func TestExpiryWarningScalesWithCertificateLifetime(t *testing.T) {
	t.Parallel()
	const day = 24 * time.Hour
	view := newTestMesh(t, []string{"a.test"}, "eu/px").view
	for name, tc := range map[string]struct {
		lifetime, left time.Duration
		warnings       int
	}{
		"six days, fresh":       {6 * day, 6 * day, 0},
		"six days, renewal due": {6 * day, 2 * day, 0},
		"six days, not renewed": {6 * day, day - time.Hour, 1},
		"a year, 15 days left":  {365 * day, 15 * day, 0},
		"a year, 13 days left":  {365 * day, 13 * day, 1},
	} {
		users, roots := newCertFiles(map[string]int{"auth.localhost": 90, "a.test": 90})
		now, leaf := time.Now(), users["a.test"].Leaf
		leaf.NotBefore, leaf.NotAfter = now.Add(tc.left-tc.lifetime), now.Add(tc.left)
		hosts := doctor.Hosts{NodeID: "px", Users: users}

		if got := hosts.Failing(view, now); len(got) != tc.warnings {
			t.Errorf("%s: got the warnings %v, want %d", name, got, tc.warnings)
		}
		checks := strings.Join(formatChecks(t, hosts.Check(view, now, roots)), "\n")
		if strings.Count(checks, "FINDING") != tc.warnings {
			t.Errorf("%s: want %d findings in:\n%s", name, tc.warnings, checks)
		}
	}
}

func TestRedirectRouteNeedsCertificate(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newTestMesh(t, []string{"old.test"}, "eu/px")
		r := w.view.Config.Route("r0")
		r.Upstreams, r.Redirect = []resource.Upstream{}, "https://new.test/"
		w.nodes["px"].Hosts.Users, _ = newCertFiles(map[string]int{"auth.localhost": 90})

		got := w.diagnose()
		wantChecks(t, got, "FINDING certificates host old.test")
		if all := strings.Join(got, "\n"); strings.Contains(all, "ingress") {
			t.Errorf("a check treats the redirect route as being behind an ingress:\n%s", all)
		}
	})
}

func TestConsoleNeedsNoCertificateForOtherNodesHosts(t *testing.T) {
	t.Parallel()
	view := newTestMesh(t, nil, "us/other").view
	view.Config.Settings.Console.Hosts = []string{"eu.console.test", "us.console.test"}
	console, roots := newCertFiles(map[string]int{"eu.console.test": 90})
	hosts := doctor.Hosts{NodeID: "ctl", Console: console}
	if got := hosts.Failing(view, time.Now()); len(got) != 1 {
		t.Errorf("Failing on the only control node = %v, want one warning", got)
	}

	view.Keyring.Nodes["other"].Roles = []keyring.Role{keyring.RoleControl}
	if got := hosts.Failing(view, time.Now()); len(got) != 0 {
		t.Errorf("Failing on one of two control nodes = %v, want no warning", got)
	}
	wantChecks(t, formatChecks(t, hosts.Check(view, time.Now(), roots)), "OK certificates host eu.console.test",
		"NOT_CHECKED certificates host us.console.test")

	hosts.Console = certFiles{}
	if got := hosts.Failing(view, time.Now()); len(got) != 1 {
		t.Errorf("Failing without any certificate = %v, want one warning", got)
	}
}

func TestBehindLoadBalancerOnlyExpiringCertificatesAreFindings(t *testing.T) {
	t.Parallel()
	view := newTestMesh(t, []string{"ends.test"}, "eu/px").view
	view.Config.Settings.TrustedProxies = []string{"192.0.2.0/24"}
	users, trusted := newCertFiles(map[string]int{"auth.localhost": 90, "ends.test": 3})
	hosts := doctor.Hosts{NodeID: "px", Users: users}
	for _, roots := range []*x509.CertPool{trusted, x509.NewCertPool()} {
		wantChecks(t, formatChecks(t, hosts.Check(view, time.Now(), roots)), "NOT_CHECKED certificates host auth.localhost",
			"FINDING certificates host ends.test")
	}
}

// Failing runs for every node report, so it must be cheap. The test is not parallel, because it counts the
// allocations of the whole process.
func TestCertificateCheckBoundsAllocationsWithManyHosts(t *testing.T) {
	var names []string
	for i := range 200 {
		names = append(names, "h"+strconv.Itoa(i)+".test")
	}
	view, now := newTestMesh(t, names, "eu/px").view, time.Now()
	leaf := &x509.Certificate{DNSNames: append(names[1:], "auth.localhost"), NotAfter: now.AddDate(1, 0, 0)}
	hosts := doctor.Hosts{NodeID: "px", Users: oneFile{&tls.Certificate{Leaf: leaf}}}

	allocations := testing.AllocsPerRun(1, func() {
		if got := hosts.Failing(view, now); len(got) != 1 || got[0].Host != names[0] {
			t.Errorf("Failing = %v, want only the uncovered host h0.test", got)
		}
	})
	if allocations > 20*200 {
		t.Errorf("Failing made %.0f allocations for 200 hosts, want at most 4000", allocations)
	}
}

// acmeCerts holds certificates from ACME, which have no file name.
type acmeCerts struct{ certFiles }

func (i acmeCerts) Shown(name string) (*tls.Certificate, string) {
	c, _ := i.certFiles.Shown(name)
	return c, ""
}

func TestDiagnoseListsProxiesWhoseCertificateCoversConsoleHost(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		w := newTestMesh(t, nil, "eu/file", "eu/acme", "eu/other")
		w.view.Config.Settings.Console.Hosts = []string{"console.admin.test"}
		wildcard, _ := newCertFiles(map[string]int{"*.admin.test": 90})
		exact, _ := newCertFiles(map[string]int{"console.admin.test": 90})
		parent, _ := newCertFiles(map[string]int{"*.test": 90})
		w.nodes["ctl"].Hosts.Proxy = wildcard
		w.nodes["file"].Hosts.Proxy = wildcard
		w.nodes["acme"].Hosts.Proxy = acmeCerts{exact}
		w.nodes["other"].Hosts.Proxy = oneFile{parent["*.test"]}

		got := slices.DeleteFunc(w.diagnose(), func(line string) bool { return !strings.Contains(line, "certificates node") })
		wantChecks(t, got, "NOT_CHECKED certificates node file", "NOT_CHECKED certificates node acme")
		if len(got) != 2 {
			t.Errorf("certificate checks = %q, want only those for the nodes file and acme", got)
		}
	})
}
