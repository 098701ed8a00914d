package migrate_test

import (
	"crypto/tls"
	"strings"

	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/state"
)

// checkFeaturesOf08 checks that the state that release 0.8 added keeps its meaning.
func (s *sample) checkFeaturesOf08(v *state.View, m seal.Member) {
	t := s.t
	t.Helper()
	used := []string{"usernames", "bare-groups", "stored-certificates"}
	if lost := feature.Missing(used, v.FeaturesInUse()); len(lost) > 0 {
		t.Errorf("features missing from the migrated mesh = %s, want none", feature.Text(lost))
	}

	c := v.Config
	if got := c.Providers["dex"].Username.Claim; got != "preferred_username" {
		t.Errorf("username claim of dex = %q, want preferred_username", got)
	}
	if !c.Route("forge").Assertion.BareGroups {
		t.Error("route forge lacks assertion.bare_groups, want it kept")
	}
	if got := c.Settings.Certificates; len(got) != 1 || got[0].Secret != "stored-tls" {
		t.Errorf("stored certificates = %+v, want the secret stored-tls", got)
	}

	secret := v.Keyring.Secrets["proxies/user-stored-tls"]
	pem, err := m.Open(v.Keyring, secret.RecipientGroup, secret.Name)
	check(t, err)
	if _, err := tls.X509KeyPair(pem, pem); err != nil {
		t.Errorf("load the stored certificate: %v", err)
	}

	// Today's leader would refuse to create these routes, but stored routes must stay as they were written.
	if kiosk := c.Route("kiosk"); kiosk == nil || len(kiosk.Allow) != 1 {
		t.Errorf("route kiosk = %+v, want it kept with its allow rule", kiosk)
	}
	metrics := c.Route("metrics")
	if len(metrics.Allow) != 2 || len(metrics.Deny) != 1 ||
		!strings.HasSuffix(metrics.RequestHeaders["Authorization"], "the-token-of-the-sample") {
		t.Errorf("route metrics = %+v, want it kept with its rules and its header", metrics)
	}
}
