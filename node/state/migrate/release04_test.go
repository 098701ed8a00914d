package migrate_test

import (
	"net/netip"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
)

// checkFeaturesOf04 checks that the state that release 0.4 added keeps its meaning.
func (s *sample) checkFeaturesOf04(v *state.View) {
	t := s.t
	t.Helper()
	used := []string{"devices", "entrance", "former-nodes", "long-absence",
		"member-keys", "step-up", "audit-input", "join-tokens", "kubernetes-proxy-token", "mcp-at-root",
		"mysql", "passive-health", "personal-accounts", "rate-limits", "ssh-fleets", "ssh-forwarding",
		"ssh-refusals", "two-approvers"}
	if lost := feature.Missing(used, v.FeaturesInUse()); len(lost) > 0 {
		t.Errorf("features missing from the migrated mesh = %s, want none", feature.Text(lost))
	}

	if v.Keyring.BlockOf(&identity.Identity{Subject: "idp/new-id", Email: "bob@example.com"}) == nil {
		t.Error("BlockOf for bob's email address = nil, want the block")
	}
	if rate := v.Config.Route("code").Rate.String(); rate != "600/m" {
		t.Errorf("rate limit of route code = %q, want \"600/m\"", rate)
	}

	s.checkKeys(v.Keyring)
	s.checkDevices(v)
	s.checkRulesOf04(v)
	if v.Revision.Epoch == firstEpoch { // a restore and a recovery end sessions and memberships
		s.checkSessionAndGrant(v)
	}
}

func (s *sample) checkKeys(k *keyring.Snapshot) {
	t := s.t
	t.Helper()
	if ship := s.key(k, "ship.key"); ship.LeaveAfter != 120*24*time.Hour {
		t.Errorf("LeaveAfter of key ship = %v, want 120 days", ship.LeaveAfter)
	}

	old, next := s.key(k, "retiring.key"), s.key(k, "successor.key")
	grace := old.GraceUntil.Sub(s.Time).Round(time.Hour)
	if old.Successor != next.ID || next.Predecessor != old.ID || grace != 12*time.Hour {
		t.Errorf("rotated key = %+v, successor = %+v; want them linked, with 12h of grace left", old, next)
	}

	var subjects []string
	for _, key := range k.Keys {
		if key.Name == "pods" && key.Token != nil {
			subjects = key.Token.Claims["sub"]
		}
	}
	if !slices.Equal(subjects, []string{"pod"}) {
		t.Errorf("token subjects that key pods requires = %q, want [\"pod\"]", subjects)
	}
}

func (s *sample) checkDevices(v *state.View) {
	t := s.t
	t.Helper()
	for _, c := range []struct {
		authority, id, serial string
		blocked               bool
	}{
		{"laptops", "LOST-1", "1", true}, {"laptops", "C02XK1", "a1b2c3", false},
		{"phones", "a1b2c3", "a1b2c3", true}, {"phones", "1234", "1234", true},
		{"phones", "4d2", "4d2", false}, // the block of 1234 is hexadecimal, not decimal
	} {
		who := &identity.Identity{Subject: "idp/carl",
			Device: &identity.Device{Authority: c.authority, ID: c.id, Serial: c.serial}}
		if r := v.Keyring.RevocationOf(who, "session", v.Revision); (r != nil) != c.blocked {
			t.Errorf("device %+v: revocation = %+v, want one only if the case is blocked", c, r)
		}
	}

	if len(v.DeviceCRLs()) != 1 {
		t.Errorf("device CRLs = %d, want 1", len(v.DeviceCRLs()))
	}
	for ca := range v.DeviceCRLs() {
		for serial, admitted := range map[string]bool{"bad": false, "600d": true} {
			err := v.AdmitsDevice(&identity.Device{Authority: "laptops", ID: "x", CA: ca, Serial: serial}, s.Time)
			if (err == nil) != admitted {
				t.Errorf("AdmitsDevice for the laptop with serial number %s: got error %v, want admitted = %t",
					serial, err, admitted)
			}
		}
	}
}

func (s *sample) checkRulesOf04(v *state.View) {
	s.t.Helper()
	for _, c := range []struct {
		route, server, account, tool string
		acr                          []string
		device                       *identity.Device
		allowed                      bool
	}{
		{route: "code", device: &identity.Device{Authority: "laptops"}, allowed: true},
		{route: "code", device: &identity.Device{Authority: "phones"}},
		{route: "code"},
		{route: "payroll", acr: []string{"phr"}, allowed: true},
		{route: "payroll"},
		{route: "fleet", server: "web-1.", account: "deploy", allowed: true},
		{route: "fleet", server: "web-1.", account: "carl", allowed: true},
		{route: "fleet", server: "web-1.", account: "ana"},
		{route: "fleet", server: "db-1.", account: "deploy"},
		{route: "shop", account: "reader", allowed: true},
		{route: "shop", account: "owner"},
		{route: "notes", tool: "search", allowed: true},
		{route: "notes", tool: "delete"},
	} {
		r := policy.Request{Route: c.route, Host: c.server + c.route + ".sample.test", Method: "POST", Path: "/",
			Principal: identity.Identity{Subject: "idp/carl", Email: "carl@example.com",
				Groups: []string{"idp/eng"}, ACR: c.acr, Device: c.device},
			Operation: policy.Operation{Account: c.account, Tool: c.tool},
			SourceIP:  netip.MustParseAddr("192.0.2.1"), Region: "eu", Now: s.Time}
		if c.account != "" {
			r.Method = "CONNECT"
			r.Operation = v.Config.Route(c.route).OperationOf(&r)
		}

		if d := v.Config.Policy.Decide(&r); d.Allow != c.allowed || len(d.Errors) > 0 {
			s.t.Errorf("case %+v: decision = %+v, want the case's allowed value and no errors", c, d)
		}
	}
}

// checkSessionAndGrant checks the session and the membership of carl. He signed in on a managed laptop and
// requested four hours in a temporary group, of which two approvers granted one hour.
func (s *sample) checkSessionAndGrant(v *state.View) {
	t := s.t
	t.Helper()
	got, err := session.NewVerifier(session.Config{Now: s.now}).Identify(v, s.Cookies["carl-sign-in"])
	check(t, err)
	carl := got.Identity
	if carl.Device.Name() != "laptops/C02XK1" {
		t.Errorf("device of carl's session = %q, want laptops/C02XK1", carl.Device.Name())
	}

	for after, want := range map[time.Duration][]string{0: {"temporary/dba"}, time.Hour: nil} {
		if groups := v.Memberships(&carl, s.Time.Add(after)).Groups(); !slices.Equal(groups, want) {
			t.Errorf("carl's temporary groups after %v = %q, want %q", after, groups, want)
		}
	}
	if len(v.WebhookMessages()) == 0 {
		t.Error("the state has no webhook messages, want the undelivered ones kept")
	}
}
