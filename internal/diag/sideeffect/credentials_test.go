package sideeffect_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag/sideeffect"
)

type route struct{}

func (route) String() string { return "Route/logs" }

func TestLiteralCredentialsDetectsSecretsInHeaders(t *testing.T) {
	t.Parallel()
	for header, want := range map[string]bool{
		"Authorization: Bearer s3cr3t":           true,
		"authorization: Basic YTpi":              true,
		"X-Api-Key: s3cr3t":                      true,
		"PRIVATE-TOKEN: s3cr3t":                  true,
		"CF-Access-Client-Secret: s3cr3t":        true,
		"Cookie: lang=en; JSESSIONID=s3cr3t":     true,
		"X-Upstream: Bearer s3cr3t":              true,
		"X-Upstream: eyJhbGc.eyJzdWI.c2ln":       true,
		"X-Upstream: https://a:s3cr3t@db.test/":  true,
		"Authorization: ":                        false,
		"Authorization: Bearer ${TOKEN}":         false,
		"Authorization: Bearer <token>":          false,
		"X-Api-Key: {{ .Values.key }}":           false,
		"X-Api-Key: CHANGE_ME":                   false,
		"X-Atlassian-Token: no-check":            false,
		"X-CSRF-Token: Fetch":                    false,
		"X-Scope-OrgID: finance":                 false,
		"X-Token-Type: opaque":                   false,
		"X-Cache-Key: shop":                      false,
		"X-Plan: Basic plan":                     false,
		"Cookie: lang=en; session=${SESSION_ID}": false,
	} {
		name, value, _ := strings.Cut(header, ": ")
		got := sideeffect.LiteralCredentials(route{}, map[string]string{name: value})

		if (len(got) == 1) != want || want && strings.Contains(got[0].String(), value) {
			t.Errorf("findings for the header %q = %v, want a finding = %v, and never the header's value in it",
				header, got, want)
		}
	}
}
