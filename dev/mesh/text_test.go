package mesh

import (
	"bytes"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
)

func TestOutputLinesOfProcessesDoNotInterleave(t *testing.T) {
	t.Parallel()
	var out bytes.Buffer
	a, b := &lines{out: &out, prefix: "a │ "}, &lines{out: &out, prefix: "b │ "}

	for _, w := range []struct {
		to   *lines
		text string
	}{{a, "one"}, {b, "two\nthr"}, {a, " more\n\nx\n"}, {b, "ee\n"}} {
		if n, err := w.to.Write([]byte(w.text)); n != len(w.text) || err != nil {
			t.Fatalf("Write(%q) = %d, %v; want the full length and no error", w.text, n, err)
		}
	}
	if want := "b │ two\na │ one more\na │ \na │ x\nb │ three\n"; out.String() != want {
		t.Errorf("output = %q, want %q", out.String(), want)
	}

	out.Reset()
	if _, err := a.Write(bytes.Repeat([]byte("y"), maxLine+1)); err != nil || out.Len() < maxLine {
		t.Errorf("output for an overlong line without a newline = %d bytes (error: %v), want at least maxLine",
			out.Len(), err)
	}
}

func TestBriefOutputShowsOnlyLogLinesThatNeedAttention(t *testing.T) {
	t.Parallel()
	for line, wantShown := range map[string]bool{
		`time=2027-01-05T08:59:36.546Z level=INFO msg="node starting"`:   false,
		`time=2027-01-05T08:59:36.546Z level=DEBUG msg=dialing`:          false,
		`{"time":"2027-01-05T08:59:36Z","level":"INFO","msg":"ready"}`:   false,
		`time=2027-01-05T08:59:36.546Z level=WARN msg="not level=INFO"`:  true,
		`{"time":"2027-01-05T08:59:36Z","level":"ERROR","msg":"failed"}`: true,
		`panic: runtime error`: true,
	} {
		var file, screen bytes.Buffer
		if _, err := (splitLog{file: &file, screen: &screen}).Write([]byte(line + "\n")); err != nil {
			t.Fatal(err)
		}
		if shown := screen.Len() > 0; shown != wantShown || file.String() != line+"\n" {
			t.Errorf("%s: shown = %v, file = %q; want shown = %v, and the line in the file", line, shown, &file, wantShown)
		}
	}
}

// The template is rendered with values that YAML could misinterpret.
func TestMeshTemplateRendersValidConfiguration(t *testing.T) {
	t.Parallel()
	text, err := render("mesh.yaml", meshTemplate, map[string]any{
		"Issuer": "https://auth.localhost:18443", "SignInHost": SignInHost, "EchoHost": EchoHost,
		"BillingHost": BillingHost, "ConsoleHost": ConsoleHost,
		"Provider": "https://127.0.0.1:20443", "CA": testCA, "Regions": regions[:],
		"Billing": "http://127.0.0.1:20463",
		"Echo": []map[string]string{{"URL": "http://127.0.0.1:20453", "Region": "eu-west"},
			{"URL": "http://127.0.0.1:20454", "Region": "us-east"}},
	})
	if err != nil {
		t.Fatal(err)
	}

	docs, err := resource.Parse("mesh.yaml", text)
	if err != nil {
		t.Fatalf("parse the rendered template: %v\n%s", err, text)
	}
	c, err := resource.Compile(docs, regions[:])
	if err != nil {
		t.Fatal(err)
	}

	if r := c.Match(BillingHost, "/x"); r == nil || r.Name != "billing" {
		t.Errorf("route for the billing host = %v, want billing", r)
	}
	if p := c.Providers[providerName]; p == nil || strings.TrimSpace(p.OIDC.CA) != strings.TrimSpace(testCA) ||
		p.OIDC.ClientSecret.Secret != secretName {
		t.Errorf("provider = %+v, want the test CA and the client secret's name", p)
	}
}

// testCA is a certificate that was created for this test. Its private key was not kept.
const testCA = `-----BEGIN CERTIFICATE-----
MIIBdDCCARmgAwIBAgIUGnz9W9u6hlDmdiTS8R3bRTyNo4owCgYIKoZIzj0EAwIw
DzENMAsGA1UEAwwEdGVzdDAeFw0yNjExMjMxNjQ3MDlaFw0zNjExMjAxNjQ3MDla
MA8xDTALBgNVBAMMBHRlc3QwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAAQgFEtC
ND91pepPiuwogLFdQuatDedVwV8d2GWJk8OEkBeTNu2UXiBldzGH5Bg9SUqzoXJ0
5afegvvPwLDLn2LSo1MwUTAdBgNVHQ4EFgQU7gC+EvOhlENUNb1M9TpuncDsbeYw
HwYDVR0jBBgwFoAU7gC+EvOhlENUNb1M9TpuncDsbeYwDwYDVR0TAQH/BAUwAwEB
/zAKBggqhkjOPQQDAgNJADBGAiEA5ghO0/vjpBZvvUmcqvBpMCH3ar4njuERj9m6
ktjfml0CIQDONomhnr5vzen24x88fhfQ3HEZzszl7yO9C7dF4y3sMQ==
-----END CERTIFICATE-----
`
