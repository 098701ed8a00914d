package migrate_test

import (
	"net/netip"
	"slices"

	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// firstEpoch is the epoch of all samples.
const firstEpoch = 1

// checkFeatures checks the features that format 3 added.
func (s *sample) checkFeatures(v *state.View, m seal.Member) {
	t := s.t
	t.Helper()
	used := []string{feature.AuditStore, "region-secrets", "after-answer", "audit-content", "groups-separator",
		"kubernetes", "mcp", "portal-branding", "postgres", "private-nodes", "ssh", "ssh-ca-rotation",
		"temporary-groups", "tools-and-accounts"}
	if lost := feature.Missing(used, v.FeaturesInUse()); len(lost) > 0 {
		t.Errorf("features missing from the migrated mesh = %s, want none", feature.Text(lost))
	}

	secret, err := m.Open(v.Keyring, must.Get(keyring.RegionGroup("eu", "")), keyring.UserSecret("orders"))
	if string(secret) != "the client secret of the sample" {
		t.Errorf("region secret = %q (error: %v), want the sample's client secret", secret, err)
	}
	if key := s.key(v.Keyring, "plant.key"); !key.Private {
		t.Errorf("key of the private proxy = %+v, want Private set", key)
	}
	if p := v.Config.Providers["corp"]; p == nil || p.SAML.GroupsSeparator != "," {
		t.Errorf("SAML provider = %+v, want the groups separator \",\"", p)
	}

	ana := &identity.Identity{Subject: "idp/ana", Groups: []string{"idp/eng"}}
	var want []string
	if v.Revision.Epoch == firstEpoch { // a restore and a recovery end all memberships
		want = []string{"temporary/on-call"}
	}
	if got := v.Memberships(ana, s.Time).Groups(); !v.HasAccessRequests() || !slices.Equal(got, want) {
		t.Errorf("ana's temporary groups = %q, want %q, and the access requests kept", got, want)
	}

	s.checkOperations(v, ana)
}

// checkOperations checks that the policy makes the same decisions about accounts and tools as the sample's
// own release did.
func (s *sample) checkOperations(v *state.View, who *identity.Identity) {
	s.t.Helper()
	for _, c := range []struct {
		route, method, account, tool string
		allowed                      bool
	}{
		{"build", "CONNECT", "deploy", "", true}, {"build", "CONNECT", "root", "", false},
		{"orders", "CONNECT", "reader", "", true}, {"orders", "CONNECT", "owner", "", false},
		{"tickets", "POST", "", "get_ticket", true}, {"tickets", "POST", "", "delete_ticket", false},
		{"cluster", "GET", "", "", true}, {"cluster", "DELETE", "", "", false},
	} {
		r := policy.Request{Principal: *who, Route: c.route, Host: c.route + ".sample.test", Method: c.method,
			Path: "/", Operation: policy.Operation{Account: c.account, Tool: c.tool},
			SourceIP: netip.MustParseAddr("192.0.2.1"), Region: "eu", Now: s.Time}
		if d := v.Config.Policy.Decide(&r); d.Allow != c.allowed || len(d.Errors) > 0 {
			s.t.Errorf("case %+v: decision = %+v, want the case's allowed value and no errors", c, d)
		}
	}
}
