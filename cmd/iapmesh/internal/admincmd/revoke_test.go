package admincmd

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/resource"
)

func TestEmailMustResolveToExactlyOneAccount(t *testing.T) {
	t.Parallel()
	at := time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC)
	for name, tc := range map[string]struct {
		accounts    map[string]time.Time
		incomplete  error
		want        string
		wantInError []string
	}{
		"one":  {accounts: map[string]time.Time{"okta/1": at}, want: "okta/1"},
		"none": {wantInError: []string{"no sign-in by ana@example.com"}},
		"several": {
			accounts:    map[string]time.Time{"okta/1": at, "google/2": at.Add(time.Hour)},
			wantInError: []string{"2 accounts", "okta/1  last sign-in 2026-03-01 12:00", "google/2  last sign-in 2026-03-01 13:00"},
		},
		"one so far": {
			accounts: map[string]time.Time{"okta/1": at}, incomplete: errors.New("agg-2 does not answer"),
			wantInError: []string{"agg-2 does not answer", "okta/1"},
		},
	} {
		got, err := onlyAccount("ana@example.com", tc.accounts, tc.incomplete)
		if got != tc.want || (err == nil) != (tc.want != "") {
			t.Errorf("%s: onlyAccount = %q, %v; want %q", name, got, err, tc.want)
		}
		for _, text := range tc.wantInError {
			if err == nil || !strings.Contains(err.Error(), text) {
				t.Errorf("%s: got error %v, want it to contain %q", name, err, text)
			}
		}
	}
}

func TestReauthenticationCheckFailsForUnknownProviderPreset(t *testing.T) {
	t.Parallel()
	spec := `{"kind":"IdentityProvider","name":"idp","preset":"planet","oidc":{"client_id":"x"}}`
	if _, err := providerObstacle(resource.Ref{Kind: "IdentityProvider", Name: "idp"}, []byte(spec)); err == nil {
		t.Error("providerObstacle accepted an unknown preset, want an error instead of a promise to reauthenticate")
	}
}

func TestRevokeWarnsOfProvidersThatCannotReauthenticate(t *testing.T) {
	t.Parallel()
	const client = "client_id: x, client_secret: {secret: s}}"
	for spec, want := range map[string]bool{
		"preset: google\noidc: {" + client:                      false,
		"oidc: {issuer: https://accounts.google.com, " + client: false,
		"preset: github\noidc: {" + client:                      false,
		"oidc: {issuer: https://id.example.com, " + client:      true,
	} {
		docs, err := resource.Parse("mesh.yaml", []byte("kind: IdentityProvider\nname: idp\n"+spec))
		if err != nil {
			t.Fatal(err)
		}

		obstacle, err := providerObstacle(docs[0].Ref(), docs[0].JSON)
		text, certain := nextSignInText("idp/1", obstacle)
		warns := strings.Contains(text, "idp cannot prove") && strings.HasSuffix(text, "revoke user idp/1 --block")
		if err != nil || certain != want || warns == want {
			t.Errorf("provider %s: text = %q, certain = %t, error %v; want certain = %t, and a warning otherwise",
				spec, text, certain, err, want)
		}
	}
}
