package headersecret_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource/headersecret"
)

func TestIsCredentialDetectsSecretsInHeaders(t *testing.T) {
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
		`X-Auth: {"token": "s3cr3t"}`:            true,
		"X-Api-Key-V2: 9f8e7d6c5b4a39281706f5e4": true,
		"X-Origin-Verify: 9f8e7d6c5b4a39281706":  true,
		"X-Upstream: Token 9f8e7d6c5b4a3928":     true,
		"X-Hook: https://a.test/?token=s3cr3t99": true,
		"Cookie: _app=9f8e7d6c5b4a39281706f5e4":  true,
		"X-Api-Key-Id: 9f8e7d6c5b4a39281706f5e4": false,
		"X-Tenant: 9f8e7d6c5b4a39281706f5e4":     false,
		"X-Auth-Mode: eu-west-1-production-2024": false,
		"X-Auth: proxy":                          false,
		"X-Chaos-Monkey: calm":                   false,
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
		if got := headersecret.IsCredential(name, value); got != want {
			t.Errorf("IsCredential(%q) = %v, want %v", header, got, want)
		}
	}
}
