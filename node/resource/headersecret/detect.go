// Package headersecret recognizes credentials in a route's request_headers, and replaces them with
// placeholders for callers who may not see them.
//
// One test, [IsCredential], decides both what an apply refuses and what is hidden, so a value that needed an
// owner's acceptance is never shown to anyone else.
package headersecret

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

const credentialWords = `authorization|authentication|auth|token|secret|password|passwd|passphrase|` +
	`credentials?|jwt|key|session`

var (
	credentialName = lazy.MustCompile(`(?i)(` + credentialWords + `|\bpass|\bpwd|sess(ion)?[-_]?id|\bsid)$`)
	harmlessName   = lazy.MustCompile(`(?i)((affinity|cache|correlation|group|hash|idempotency|partition|` +
		`project|public|region|routing|shard|sort|space|surrogate|tenant|websocket)-?key|(hot|mon|tur)key)$`)

	// A suspectName, such as X-Api-Key-V2, holds a credential only if its value looks random. A descriptiveName,
	// such as X-Api-Key-Id, only says something about a credential.
	suspectName     = lazy.MustCompile(`(?i)(` + credentialWords + `|signature|hmac|verify)s?(\b|_)`)
	descriptiveName = lazy.MustCompile(`(?i)[-_](id|name|type|version|issuer|audience|realm|ur[il]|user|` +
		`tenant|org|fingerprint)$`)
	longWord = lazy.MustCompile(`^[\w+/=.%:~-]{20,}$`)

	// credentialValue matches values that look like credentials regardless of the header name: an HTTP
	// authentication scheme, a JWT, a URL with a password, the token prefix of a well-known vendor, or a private
	// key.
	credentialValue = lazy.MustCompile(`^((?i:bearer) +\S+$|(?i:basic) +([A-Za-z0-9+/=]{4}){3,}$|` +
		`(?i:token|api-?key|ssws|splunk) +\S{16,}$|\w+://[^/:@]*:[^/@]+@|(sk[-_]|AIza)[\w-]{16})|` +
		`\b(eyJ[\w-]+\.[\w-]+\.|(gh[opsu]_|github_pat_|glpat-|glsa_|xox[abp]-|hvs\.)[\w-]{16})|` +
		`[?&](?i:(access_)?token|api_?key|password|secret)=[\w%.~+/-]{8}|-----BEGIN [A-Z0-9 ]*PRIVATE KEY`)

	// harmlessValue matches template variables, sample values, flags and the names of sign-in methods, after an
	// optional scheme.
	harmlessValue = lazy.MustCompile(`(?i)^(\w+ +)?(\$[a-z_]\w*|\$\{.*\}|\{\{.*\}\}|\{[^"]*\}|\$\(.*\)|<.*>|` +
		`%\w+%|__\w+__|[x*.]*|(change|replace)[-_]?me|your[-_][a-z_-]+|placeholder|redacted|todo|dummy|unused|` +
		`bearer|basic|true|false|yes|no|on|off|none|null|enabled|disabled|required|optional|no-?check|fetch|\d|` +
		`anonymous|external|iapmesh|internal|ldap|oauth2?|oidc|proxy|saml|skip|sso|stateless|sticky)$`)
)

// IsCredential reports whether a request header appears to hold a credential.
func IsCredential(header, value string) bool {
	value = strings.TrimSpace(value)
	switch {
	case IsPlaceholder(value):
		return false
	case !strings.EqualFold(header, "Cookie"):
		return isCredential(header, value)
	}

	// Applications give their session cookies any name.
	return slices.ContainsFunc(strings.Split(value, ";"), func(cookie string) bool {
		name, content, _ := strings.Cut(strings.TrimSpace(cookie), "=")
		return isCredential(name, content) || looksRandom(content) && !descriptiveName.MatchString(name)
	})
}

func isCredential(name, value string) bool {
	switch {
	case harmlessValue.MatchString(value):
		return false
	case credentialValue.MatchString(value):
		return true
	case harmlessName.MatchString(name):
		return false
	}
	return credentialName.MatchString(name) ||
		suspectName.MatchString(name) && !descriptiveName.MatchString(name) && looksRandom(value)
}

// looksRandom reports whether a value is one long word in which letters and digits alternate several times,
// unlike in "eu-west-1-production-2024".
func looksRandom(value string) bool {
	if !longWord.MatchString(value) {
		return false
	}

	mixed := 0
	for i := 1; i < len(value); i++ {
		digit, letter := value[i-1], value[i]|0x20 // in lower case
		if '0' <= digit && digit <= '9' && 'a' <= letter && letter <= 'z' {
			mixed++
		}
	}
	return mixed >= 2
}
