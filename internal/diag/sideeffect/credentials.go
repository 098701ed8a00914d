package sideeffect

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

var (
	credentialName = lazy.MustCompile(`(?i)(authorization|authentication|auth|token|secret|password|passwd|` +
		`passphrase|credentials?|jwt|key|\bpass|\bpwd|session|sess(ion)?[-_]?id|\bsid)$`)
	harmlessName = lazy.MustCompile(
		`(?i)(cache|idempotency|partition|project|public|routing|shard|sort|surrogate|tenant|websocket)-?key$`)

	// credentialValue matches values that look like credentials regardless of the header name: an HTTP
	// authentication scheme, a JWT, a URL with a password, or the token prefix of a well-known vendor.
	credentialValue = lazy.MustCompile(`^((?i:bearer) +\S+$|(?i:basic) +([A-Za-z0-9+/=]{4}){3,}$|` +
		`eyJ[\w-]+\.[\w-]+\.|\w+://[^/:@]*:[^/@]+@|` +
		`(gh[opsu]_|github_pat_|glpat-|glsa_|xox[abp]-|sk[-_]|hvs\.|AIza)[\w-]{16})`)

	// placeholder matches template variables, sample values and flags, after an optional scheme.
	placeholder = lazy.MustCompile(`(?i)^(\w+ +)?(\$[a-z_]\w*|\$?\{.*\}|\$\(.*\)|<.*>|%\w+%|__\w+__|[x*.]*|` +
		`(change|replace)[-_]?me|your[-_][a-z_-]+|placeholder|redacted|todo|dummy|unused|bearer|basic|` +
		`true|false|yes|no|on|off|none|null|enabled|disabled|required|optional|no-?check|fetch|\d)$`)
)

// LiteralCredentials returns a finding for each of a route's request_headers that appears to hold a
// credential. The findings never contain a header's value.
func LiteralCredentials(route fmt.Stringer, headers map[string]string) finding.List {
	var texts []string
	for _, name := range slices.Sorted(maps.Keys(headers)) {
		if hasCredential(name, headers[name]) {
			texts = append(texts, fmt.Sprintf("request_headers: %s appears to contain a credential. Every viewer "+
				"can read the configuration and its history: use secret_headers instead, and rotate the credential "+
				"if it has been applied", name))
		}
	}
	return finding.About(diag.FindingLiteralSecret, route, texts...)
}

func hasCredential(header, value string) bool {
	if !strings.EqualFold(header, "Cookie") {
		return isCredential(header, strings.TrimSpace(value))
	}

	return slices.ContainsFunc(strings.Split(value, ";"), func(cookie string) bool {
		name, content, _ := strings.Cut(strings.TrimSpace(cookie), "=")
		return isCredential(name, content)
	})
}

func isCredential(name, value string) bool {
	byName := credentialName.MatchString(name) && !harmlessName.MatchString(name)
	return (byName || credentialValue.MatchString(value)) && !placeholder.MatchString(value)
}
