// Package claimrule matches the claims of a platform's token against the rule of a Service or a provisioning
// key. It does no I/O. Callers must check signatures, times and audiences.
package claimrule

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
)

const (
	gitHub      = "https://token.actions.githubusercontent.com"
	gitLab      = "https://gitlab.com"
	google      = "https://accounts.google.com"
	buildkite   = "https://agent.buildkite.com"
	terraform   = "https://app.terraform.io"
	terraformEU = "https://app.eu.terraform.io"
)

// Find returns the claim at a dot-separated path, such as kubernetes.io.namespace, or nil. A claim's name may
// itself contain dots.
func Find(claims map[string]any, path string) any {
	if value, ok := claims[path]; ok {
		return value
	}
	for i, char := range path {
		if inner, ok := claims[path[:i]].(map[string]any); ok && char == '.' {
			if value := Find(inner, path[i+1:]); value != nil {
				return value
			}
		}
	}
	return nil
}

// Fits reports whether a claim, or any element of a list claim, matches one of the values. Numbers and
// booleans are compared by their text, so numbers must have been decoded as json.Number.
func Fits(claim any, values []string) bool {
	var text string
	switch value := claim.(type) {
	case string:
		text = value
	case fmt.Stringer: // json.Number, from encoding/json or go-jose
		text = value.String()
	case bool:
		text = strconv.FormatBool(value)
	case []any:
		return slices.ContainsFunc(value, func(element any) bool { return Fits(element, values) })
	default:
		return false
	}
	return slices.ContainsFunc(values, func(want string) bool {
		begin, open := strings.CutSuffix(want, "*")
		return text == want || open && strings.HasPrefix(text, begin) && text != begin
	})
}

// ValidValue reports whether value is allowed in a rule. It must not be empty, and may contain a wildcard
// only as a trailing /* or :*.
func ValidValue(value string) bool {
	begin, open := strings.CutSuffix(value, "*")
	return value != "" && !strings.Contains(begin, "*") &&
		(!open || strings.HasSuffix(begin, "/") || strings.HasSuffix(begin, ":"))
}

// MissingOwner checks a rule for an issuer that signs tokens for all of its customers. If the rule does not
// restrict the token's owner, it describes the claims that could do so, for use in a message. Otherwise it
// returns nil.
func MissingOwner(issuer string, rule map[string][]string) []string {
	known := ownerClaims(issuer)
	for claim, begin := range known {
		values := rule[claim]
		if len(values) > 0 && !slices.ContainsFunc(values, func(value string) bool {
			owner, ok := strings.CutPrefix(value, begin)
			return !ok || owner == "" || owner[0] == '*'
		}) {
			return nil
		}
	}

	claims := slices.Sorted(maps.Keys(known))
	for i, claim := range claims {
		if begin := known[claim]; begin != "" {
			claims[i] += " (only in the form " + begin + "OWNER...)"
		}
	}
	return claims
}

// ownerClaims returns the claims that identify a token's owner, for issuers that sign tokens for all of their
// customers. It returns nil for other issuers. The result maps each claim to the prefix that precedes the
// owner in the claim's value. GitHub's job_workflow_ref is omitted, because anyone can call a public
// workflow.
//
// Customized subjects, such as GitLab's project_id:4711:ref_type:branch:ref:main, do not count. Nodes
// validate stored Services, so accepting more here needs a feature, and the token has the same ID in a
// claim of its own.
func ownerClaims(issuer string) map[string]string {
	switch strings.TrimSuffix(issuer, "/") {
	case gitHub:
		return map[string]string{"repository": "", "repository_id": "", "repository_owner": "",
			"repository_owner_id": "", "enterprise": "", "enterprise_id": "", "sub": "repo:"}
	case gitLab:
		return map[string]string{"project_path": "", "project_id": "", "namespace_path": "", "namespace_id": "",
			"sub": "project_path:"}
	case google:
		return map[string]string{"email": "", "sub": "", "google.compute_engine.project_id": "",
			"google.compute_engine.project_number": ""}
	case buildkite:
		return map[string]string{"organization_slug": "", "organization_id": "", "sub": "organization:"}
	case terraform, terraformEU:
		return map[string]string{"terraform_organization_name": "", "terraform_organization_id": "",
			"sub": "organization:"}
	}
	return nil
}
