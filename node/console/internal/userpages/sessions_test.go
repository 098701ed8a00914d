package userpages

import (
	"slices"
	"testing"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestSessionShowsACRAndDevice(t *testing.T) {
	t.Parallel()
	s := &iapmeshv1.SessionStatus{Subject: "okta/ana"}
	if got := howSignedIn(s); got != "with okta" {
		t.Errorf("howSignedIn without a device = %q, want \"with okta\"", got)
	}

	s.Acr, s.Device = []string{"phr"}, &iapmeshv1.Device{Authority: "laptops", Id: "C02XK1"}
	if got := howSignedIn(s); got != "with okta, acr phr, on laptops/C02XK1" {
		t.Errorf("howSignedIn with a device = %q, want \"with okta, acr phr, on laptops/C02XK1\"", got)
	}

	s.Acr, s.Device = []string{"http://schemas.openid.net/pape/policies/2007/06/multi-factor"}, nil
	if got := howSignedIn(s); got != "with okta, acr multi-factor" {
		t.Errorf("howSignedIn with a standard ACR URI = %q, want \"with okta, acr multi-factor\"", got)
	}
}

func TestBlockExemptsOtherAccountsWithSameEmail(t *testing.T) {
	t.Parallel()
	all := []candidate{{subject: "okta/1", email: "Ana@example.com"}, {subject: "okta/2", email: "ana@example.com"},
		{subject: "okta/3", email: "okta/1"}, {subject: "okta/4"}}

	got := blockedAddresses("okta/1", all)
	if len(got) != 1 || got[0].Email != "ana@example.com" || !slices.Equal(got[0].Spared, []string{"okta/2"}) {
		t.Errorf("blockedAddresses(okta/1) = %v, want only ana@example.com, with okta/2 exempt", got)
	}
	if got := blockedAddresses("okta/4", all); len(got) > 0 {
		t.Errorf("blockedAddresses of an account without an email address = %v, want none", got)
	}
}
