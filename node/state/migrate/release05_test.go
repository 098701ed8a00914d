package migrate_test

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/version"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// checkFeaturesOf05 checks that the state that release 0.5 added keeps its meaning.
func (s *sample) checkFeaturesOf05(v *state.View) {
	t := s.t
	t.Helper()
	used := []string{"mcp-endpoints", "admin-sessions", "console-requirements", "device-dns-names",
		"idle-timeout", "percent-paths", "verify-ca"}
	if lost := feature.Missing(used, v.FeaturesInUse()); len(lost) > 0 {
		t.Errorf("features missing from the migrated mesh = %s, want none", feature.Text(lost))
	}

	if newer := feature.Missing(v.FeaturesInUse(), feature.All().Of(feature.Floor)); len(newer) > 0 {
		t.Errorf("the mesh uses %s, which release %s lacks; want no newer features, so that it can roll back",
			feature.Text(newer), feature.Floor)
	}
	if with := v.Keyring.Mesh.CreatedWith; with == "" || version.AfterPreviousRelease(with) {
		t.Errorf("the mesh was created with %q, want a version that counts as released", with)
	}

	old, next := s.key(v.Keyring, "retiring.key"), s.key(v.Keyring, "successor.key")
	if old.CreatedRevision.IsZero() || !old.CreatedRevision.Before(next.CreatedRevision) {
		t.Errorf("creation revision of the key = %v, of its successor = %v; want a non-zero revision before the successor's",
			old.CreatedRevision, next.CreatedRevision)
	}

	s.checkFieldsOf05(v.Config)
	s.checkDevicesOf05(v)
	s.checkMCPEndpoints(v.Config)
}

func (s *sample) checkFieldsOf05(c *resource.Configuration) {
	t := s.t
	t.Helper()
	want := resource.Console{Hosts: []string{"console.localhost"}, CommandLine: true,
		Viewers: []string{"service/plan"}, Owners: []string{"idp/leads"},
		MFA: resource.Duration(8 * time.Hour), ACR: []string{"phr"}, Devices: []string{"tablets"}}
	if s.format >= 6 {
		want.Port, want.Operators = 27441, []string{"email:idp/noah@example.com"}
	}
	if diff := cmp.Diff(want, c.Settings.Console); diff != "" {
		t.Errorf("the console's settings differ (-want +got):\n%s", diff)
	}

	ledger := c.Route("ledger")
	if time.Duration(ledger.IdleTimeout) != 20*time.Minute || ledger.Upstreams[0].Verify != "ca" {
		t.Errorf("route ledger = %+v, want an idle timeout of 20m and verify: ca", ledger)
	}
	if files := c.Route("files"); !files.Permits("encoded_percent") || !files.Permits("non_utf8") {
		t.Errorf("AllowPaths of route files = %q, want encoded_percent and non_utf8", files.AllowPaths)
	}
}

func (s *sample) checkDevicesOf05(v *state.View) {
	t := s.t
	t.Helper()
	tablet, err := v.Config.DeviceOf(must.Get(x509.ParseCertificate(s.read("tablet.der"))), s.Time)
	if err != nil || tablet.Name() != "tablets/tab-1.sample.test" {
		t.Errorf("DeviceOf for the tablet = %+v, %v; want tablets/tab-1.sample.test", tablet, err)
	}

	for ca := range v.DeviceCRLs() {
		if v.AdmitsDevice(&identity.Device{Authority: "laptops", ID: "x", CA: ca, Serial: "de17a"}, s.Time) == nil {
			t.Error("AdmitsDevice accepted the laptop that the delta CRL revokes, want an error")
		}
	}
}

// checkMCPEndpoints checks that a tool rule on a route without a path opens only the conventional endpoints.
func (s *sample) checkMCPEndpoints(c *resource.Configuration) {
	s.t.Helper()
	for path, allowed := range map[string]bool{"/": true, "/mcp": true, "/admin": false} {
		r := policy.Request{Route: "assistant", Host: "assistant.sample.test", Method: "POST", Path: path,
			Principal: identity.Identity{Subject: "idp/carl", Groups: []string{"idp/eng"}},
			Operation: policy.Operation{Tool: "search"},
			SourceIP:  netip.MustParseAddr("192.0.2.1"), Region: "eu", Now: s.Time}
		if d := c.Policy.Decide(&r); d.Allow != allowed || len(d.Errors) > 0 {
			s.t.Errorf("decision for a tool call at %s = %+v, want allowed = %t", path, d, allowed)
		}
	}
}

func (s *sample) read(file string) []byte { return must.Get(os.ReadFile(s.path(file))) }

// checkOutboxIsDelivered checks that the sign-in and the sign-out that p1 had queued reach the leader.
func (m *mesh) checkOutboxIsDelivered(control []string) {
	m.t.Helper()
	waittest.NoError(m.t, "mia's sign-out has reached p2", func() error {
		return m.answers("p2", "mia", "/.iapmesh/user", http.StatusUnauthorized)
	})

	m.ask("noah's sign-in", func(ctx context.Context, c grpc.ClientConnInterface, o ...grpc.CallOption) error {
		resp, err := iapmeshv1.NewSessionServiceClient(c).ListSessions(ctx,
			&iapmeshv1.ListSessionsRequest{Name: "idp/noah"}, o...)
		if err == nil && len(resp.Sessions) != 1 {
			return fmt.Errorf("noah has the sessions %v", resp.Sessions)
		}
		return err
	}, control...)
}

// checkAdminSessions checks that short-lived profiles still work. A Service's session holds a digest of its
// token rule, so it would end if the rule's encoding changed.
func (m *mesh) checkAdminSessions() {
	m.t.Helper()
	listKeys := func(ctx context.Context, c grpc.ClientConnInterface, o ...grpc.CallOption) error {
		_, err := iapmeshv1.NewKeyServiceClient(c).ListKeys(ctx, &iapmeshv1.ListKeysRequest{}, o...)
		return err
	}

	for _, file := range []string{"lena.json", "plan.json"} {
		m.askAs(m.profileIn(file), "the profile "+file, listKeys, "c1")
	}
}

// checkJobToken sends the token of a CI job, whose Service has a role, to a route for all authenticated
// callers, and checks the response's status.
func (m *mesh) checkJobToken(file string, want int) {
	m.t.Helper()
	const address = "https://preview.sample.test"
	req := must.Get(http.NewRequestWithContext(m.t.Context(), http.MethodGet, address, nil))
	req.Header.Set("Authorization", "Bearer "+string(m.read(file)))
	waittest.NoError(m.t, "p1 gives the expected response to the token in "+file,
		func() error { return m.responds("p1", req, want) })
}

// checkExportAndOwner applies an edit of the latest change's export again. Its base is stale by now, which
// is a conflict unless the leader remembers the export. The same request must not delete another owner's
// zone.
func (m *mesh) checkExportAndOwner(config iapmeshv1.ConfigServiceClient, latest *iapmeshv1.ConfigChange) {
	t := m.t
	t.Helper()
	if latest.Reason != "retitled" {
		t.Errorf("reason of the latest change = %q, want \"retitled\"", latest.Reason)
	}

	const file = "export.yaml"
	text := m.read(file)
	docs := must.Get(resource.Parse(file, text))
	req := &iapmeshv1.ApplyRequest{DryRun: true,
		Resources: []*iapmeshv1.Resource{latest.Resources[0].Before}, Delete: []string{"Zone/owned"},
		Base: must.Get(resource.Bases(file, text, docs)), Exports: must.Get(resource.Exports(file, text, docs))}
	if len(req.Base) != 1 {
		t.Fatalf("bases of the export = %x, want exactly one", req.Base)
	}

	isDeletion := func(c *iapmeshv1.ResourceChange) bool { return c.Action == "delete" }
	for owner, deletes := range map[string]bool{"first-state": true, "second-state": false} {
		req.Owners = map[string]string{"Zone/owned": owner}
		changes := must.Get(config.Apply(t.Context(), req)).Changes
		if slices.ContainsFunc(changes, isDeletion) != deletes {
			t.Errorf("changes as owner %s = %v, want a deletion = %t", owner, changes, deletes)
		}
	}
}

// A proxy is upgraded during an outage, after all tokens have expired. It renews the session of ana, who was
// active when the leader was lost. It refuses lena, who had signed out, and mia, whose sign-out is queued.
func TestSampleSessionsRenewWithoutLeader(t *testing.T) {
	t.Parallel()
	for _, format := range []int{5, 6, 7} {
		t.Run(fmt.Sprint("format ", format), func(t *testing.T) {
			t.Parallel()
			sessionsRenewWithoutLeader(t, unpack(t, format, "p1"))
		})
	}
}

func sessionsRenewWithoutLeader(t *testing.T, s *sample) {
	s.Time = s.Time.Add(3 * time.Hour)
	m := newMesh(s)
	m.start("p1")

	// The application no longer runs. The users are not allowed to POST, so a valid session gets 403 and
	// anything else gets 401.
	renews := func(user string, want int) error {
		address := "https://app.sample.test/" + user
		req := must.Get(http.NewRequestWithContext(t.Context(), http.MethodPost, address, nil))
		req.Header.Add("Cookie", session.CookieName+"="+s.Cookies[user])
		req.Header.Add("Cookie", session.RenewalCookie+"="+s.Cookies[user+"-renewal"])
		return m.responds("p1", req, want)
	}
	waittest.NoError(m.t, "the proxy renews ana's session", func() error { return renews("ana", http.StatusForbidden) })
	check(t, errors.Join(renews("lena", http.StatusUnauthorized), renews("mia", http.StatusUnauthorized)))
}
