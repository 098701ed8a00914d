package identity_test

import (
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
)

func TestStepUpRoundTripsThroughText(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]identity.StepUp{
		"":      {},
		"fresh": {Fresh: true},
		"mfa":   {Fresh: true, MFA: true},
		"mfa,acr=phr,acr=https://a.example/l=2,device=laptops": {Fresh: true, MFA: true,
			ACR: []string{"phr", "https://a.example/l=2"}, Devices: []string{"laptops"}},
	} {
		var got identity.StepUp
		err := got.UnmarshalText([]byte(text))
		back, _ := got.MarshalText()
		if diff := cmp.Diff(want, got); err != nil || diff != "" || string(back) != text || got.IsZero() != (text == "") {
			t.Errorf("round trip of %q = %q (error: %v), want the same text; parsed value (-want +got):\n%s",
				text, back, err, diff)
		}
	}
}

func TestParseStepUpRejectsInvalidInput(t *testing.T) {
	t.Parallel()
	for _, text := range []string{",", "mfa,", "MFA", "mfa=1", "acr", "acr=", "acr=a b", "acr=$(id)", "device=a;b",
		"acr=é", "acr=" + strings.Repeat("a", identity.MaxACR+1),
		strings.Repeat("acr=a,", identity.MaxChoices) + "acr=a", strings.Repeat("device=a,", identity.MaxChoices) + "device=a",
	} {
		if got, err := identity.ParseStepUp(text); !fault.Is(err, fault.Invalid) || !got.IsZero() {
			t.Errorf("ParseStepUp(%q) = %q, %v; want the zero value and Invalid", text, got, err)
		}
	}
}

func FuzzParseStepUp(f *testing.F) {
	for _, seed := range []string{"", "fresh,mfa", "device=laptops,acr=urn:a:b,fresh", "acr==", "acr='", "a,,"} {
		f.Add(seed)
	}

	f.Fuzz(func(t *testing.T, text string) {
		got, err := identity.ParseStepUp(text)
		if err != nil {
			return
		}

		again, err := identity.ParseStepUp(got.String())
		if diff := cmp.Diff(got, again); err != nil || diff != "" {
			t.Errorf("%q changed after String and ParseStepUp (error: %v) (-first +second):\n%s", text, err, diff)
		}
		if strings.ContainsAny(got.String(), " \t\n'\"`$\\;&|<>()*?!{}[]~") {
			t.Errorf("String = %q, want no characters that need quoting in a shell", got)
		}
	})
}

func laptop() *identity.Device {
	return &identity.Device{Authority: "laptops", ID: "urn:a/C02", CA: "ab", Serial: "1f", Until: time.Unix(1, 0)}
}

func TestValidateRejectsInvalidACROrDevice(t *testing.T) {
	t.Parallel()
	for want, edit := range map[string]func(*identity.Identity){
		"":                  func(*identity.Identity) {},
		"acr is not valid":  func(i *identity.Identity) { i.ACR = []string{"a b"} },
		"its acr":           func(i *identity.Identity) { i.ACR = strings.Split("abcdefghi", "") },
		"its authority":     func(i *identity.Identity) { i.Device.Authority = "" },
		"its id":            func(i *identity.Identity) { i.Device.ID = "a\nb" },
		"its CA":            func(i *identity.Identity) { i.Device.CA = "" },
		"its serial number": func(i *identity.Identity) { i.Device.Serial = strings.Repeat("f", identity.MaxSerial+1) },
		"has no end":        func(i *identity.Identity) { i.Device.Until = time.Time{} },
	} {
		who := identity.Identity{Subject: "okta/ana", ACR: []string{"phr"}, Device: laptop()}
		edit(&who)
		if err := who.Validate(); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("Validate: got error %v, want one containing %q (empty means none)", err, want)
		}
	}
}

func TestSignInDetailRoundTripPreservesACRAndDevice(t *testing.T) {
	t.Parallel()
	var got identity.Identity
	got.ReadSignInDetail(identity.Identity{ACR: []string{"a", "b"}, Device: laptop()}.SignInDetail())
	want := identity.Identity{ACR: []string{"a", "b"},
		Device: &identity.Device{Authority: "laptops", ID: "urn:a/C02", Serial: "1f"}}

	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("identity after the round trip (-want +got):\n%s", diff)
	}

	if detail := (identity.Identity{}).SignInDetail(); detail != nil {
		t.Errorf("SignInDetail without an ACR or a device = %q, want nil", detail)
	}
}
