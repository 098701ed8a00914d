package main

import (
	"crypto/ed25519"
	"crypto/x509"
	"encoding/json"
	"math/big"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/provider"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/testkit/certtest"
)

// configure starts the provider with a profile from the environment. The profile's certificate expires at
// the given time.
func configure(t *testing.T, expires time.Time) diag.Diagnostics {
	t.Helper()
	_, key, _ := ed25519.GenerateKey(nil)
	template := &x509.Certificate{SerialNumber: big.NewInt(1), NotBefore: expires.Add(-time.Hour), NotAfter: expires}
	cert := certtest.SelfSignedWithKey(template, key)

	text, err := json.Marshal(profile.Profile{Name: "ana", ControlNodes: []string{"127.0.0.1:1"},
		Certificate: cert.PEM, Roots: cert.PEM, Key: cert.KeyPEM})
	if err != nil {
		t.Fatal(err)
	}

	t.Setenv(profileJSON, string(text))
	return configureWith(t, tftypes.NewValue(tftypes.String, nil))
}

// configureWith starts the provider with a value for its profile argument.
func configureWith(t *testing.T, ref tftypes.Value) diag.Diagnostics {
	t.Helper()
	var s provider.SchemaResponse
	iapmesh{}.Schema(t.Context(), provider.SchemaRequest{}, &s)
	config := tftypes.NewValue(s.Schema.Type().TerraformType(t.Context()),
		map[string]tftypes.Value{"profile": ref,
			allowPublicArgument: tftypes.NewValue(tftypes.List{ElementType: tftypes.String}, nil)})
	var resp provider.ConfigureResponse
	iapmesh{new(server)}.Configure(t.Context(), provider.ConfigureRequest{Config: tfsdk.Config{Raw: config, Schema: s.Schema}},
		&resp)
	return resp.Diagnostics
}

func TestConfigureReportsExpiringOrExpiredProfile(t *testing.T) {
	for name, tc := range map[string]struct {
		in       time.Duration
		severity diag.Severity
		text     string
	}{
		"later":   {30 * 24 * time.Hour, diag.SeverityInvalid, ""},
		"soon":    {10 * 24 * time.Hour, diag.SeverityWarning, "iapmesh renew admin"},
		"already": {-time.Minute, diag.SeverityError, "iapmesh issue admin"},
	} {
		t.Run(name, func(t *testing.T) {
			got := configure(t, time.Now().Add(tc.in))
			if tc.text == "" {
				if len(got) > 0 {
					t.Errorf("diagnostics = %v, want none", got)
				}
				return
			}
			if len(got) != 1 || got[0].Severity() != tc.severity || !strings.Contains(got[0].Detail(), tc.text) {
				t.Errorf("diagnostics = %v, want one of severity %v that contains %q", got, tc.severity, tc.text)
			}
		})
	}
}

func TestProfileContentsPassedAsPathAreRejectedAndNotPrinted(t *testing.T) {
	const key = "MC4CAQAwBQYDK2VwBCIEIHk7u3mZq0Rb1xTnE9vWd"
	const truncated = `{"name": "ana", "key": "-----BEGIN PRIVATE KEY-----\n` + key
	t.Setenv(profileJSON, "")
	t.Setenv("IAPMESH_PROFILE", truncated)

	for source, ref := range map[string]tftypes.Value{
		"argument":    tftypes.NewValue(tftypes.String, truncated),
		"environment": tftypes.NewValue(tftypes.String, nil),
	} {
		got := configureWith(t, ref).Errors()
		if len(got) != 1 || !strings.Contains(got[0].Detail(), profileJSON) || strings.Contains(got[0].Detail(), key) {
			t.Errorf("%s: errors = %v, want one that names %s and omits the key", source, got, profileJSON)
		}
	}
}
