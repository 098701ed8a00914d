package shorthand_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource/shorthand"
)

func TestAmbiguousGranteesAreRefused(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		"":                        "expected a comma-separated list",
		"*":                       "expected a comma-separated list",
		"@eng":                    "expected a comma-separated list",
		"/eng":                    "expected a comma-separated list",
		"okta/":                   "expected a comma-separated list",
		"group:":                  "expected a comma-separated list",
		"groups:eng":              "expected a comma-separated list",
		"example.com,":            "expected a comma-separated list",
		"example.com example.org": "expected a comma-separated list",
		"group:Sales, EMEA":       `"EMEA": expected`,
		"group:cn=eng,ou=groups":  `"ou=groups": expected`,
		"Everyone":                "or group:Everyone",
		"anyone":                  "or group:anyone",
		"example.com, everyone":   "cannot be part of a list",
		"example.com, okta/a.b":   "cannot be part of a list",
		"a.com, okta/a@b.com":     "cannot be part of a list",
		"a@b.com, user:okta/a@b":  "cannot be part of a list",
		"user:ana@example.com":    "with its identity provider",
	} {
		got, err := shorthand.ParseGrantees(text, []string{"okta"})
		if !fault.Is(err, fault.Invalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("ParseGrantees(%q) = %v, %v; want an Invalid error containing %q", text, got, err, want)
		}
	}
}

func TestBareNameRequiresExactlyOneProvider(t *testing.T) {
	t.Parallel()
	for _, text := range []string{"eng", "group:eng"} {
		got, err := shorthand.ParseGrantees(text, []string{"okta"})
		if want := []shorthand.Grantee{{Kind: shorthand.Group, Name: "okta/eng"}}; !slices.Equal(got, want) {
			t.Errorf("ParseGrantees(%s) with one provider = %v, %v; want the group okta/eng", text, got, err)
		}

		for _, providers := range [][]string{nil, {"okta", "github"}} {
			if got, err := shorthand.ParseGrantees(text, providers); !fault.Is(err, fault.Invalid) {
				t.Errorf("ParseGrantees(%s) with the providers %q = %v, %v; want Invalid", text, providers, got, err)
			}
		}
	}
}

func TestOpenToAllRecognizesPublicIssuers(t *testing.T) {
	t.Parallel()
	for issuer, want := range map[string]bool{
		"https://accounts.google.com":                          true,
		"https://GitHub.com/":                                  true,
		"https://gitlab.com:443":                               true,
		"https://login.microsoftonline.com/common":             true,
		"https://login.microsoftonline.com/organizations/v2.0": true,
		"https://login.microsoftonline.com/consumers/v2.0":     true,
		"https://login.microsoftonline.com/1234/v2.0":          false,
		"https://gitlab.example.com":                           false,
	} {
		if got := shorthand.OpenToAll(issuer); got != want {
			t.Errorf("OpenToAll(%s) = %t, want %v", issuer, got, want)
		}
	}
}

func TestUpstreamURLAddsDefaultsAndRejectsCredentials(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct{ address, defaultScheme, want string }{
		{"10.0.0.5:8080", "http", "http://10.0.0.5:8080"},
		{"wiki/", "http", "http://wiki"},
		{"https://wiki/", "http", "https://wiki"},
		{"HTTPS://wiki", "http", "https://wiki"},
		{"h2c://[::1]:50051", "http", "h2c://[::1]:50051"},
		{"unix:/run/app.sock", "http", "unix:/run/app.sock"},
		{"10.0.0.4", "ssh", "ssh://10.0.0.4:22"},
		{"postgres://db/", "", "postgres://db:5432"},
		{"ana:secret@wiki", "http", ""},
	} {
		got, err := shorthand.UpstreamURL(tc.address, tc.defaultScheme)
		if got != tc.want || (err != nil) != (tc.want == "") {
			t.Errorf("UpstreamURL(%s) = %q, %v; want %q (empty means an error)", tc.address, got, err, tc.want)
		}
	}
}

// FuzzParseGrantees checks that only the word "everyone" admits everyone, and that a result is never empty.
func FuzzParseGrantees(f *testing.F) {
	for _, seed := range []string{"everyone", "group:everyone", "okta/a,b", "user:okta/1", "*@a.b, c@d.e", ","} {
		f.Add(seed)
	}

	f.Fuzz(func(t *testing.T, text string) {
		all, err := shorthand.ParseGrantees(text, []string{"okta"})
		if (err == nil) == (len(all) == 0) {
			t.Fatalf("ParseGrantees = %v, %v; want either grantees or an error", all, err)
		}
		for _, g := range all {
			isEveryone := g.Kind == shorthand.Everyone
			if isEveryone != (strings.TrimSpace(text) == "everyone") || isEveryone != (g.Name == "") {
				t.Errorf("grantee = %#v, want Everyone, with an empty name, exactly if the text is \"everyone\"", g)
			}
		}
	})
}
