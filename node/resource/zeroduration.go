package resource

import (
	"regexp"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/text/strictyaml"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
)

// zeroDuration describes a field for which a zero duration is the same as omitting the field, although a
// reader might expect it to mean "immediately" or "unlimited".
type zeroDuration struct {
	kind, parent, key string
	effect            string // completes "0s is the same as leaving the field out, so"
}

const usesDefault = "the default applies. Set the duration that you want"

// zeroDurations lists all such fields. A test checks it against every duration field of every kind. It is
// never modified.
var zeroDurations = []zeroDuration{
	{"TemporaryGroup", "", "approver_mfa", "approvers do not need MFA. The strictest value is 1m"},
	{"Route", "", "max_staleness", "a node serves the route no matter how stale its view is. The " +
		"strictest value is 2s"},
	{"Route", "", "timeout", usesDefault},
	{"Route", "", "body_timeout", usesDefault},
	{"Route", "", "connect_timeout", usesDefault},
	{"Route", "", "idle_timeout", "idle connections stay open"},
	{"Settings", "", "hsts", "nodes send no Strict-Transport-Security header, not even max-age=0"},
	{"Settings", "", "jwks_max_age", usesDefault},
	{"Settings", "", "session_key_rotation", usesDefault},
	{"Settings", "", "assertion_key_rotation", usesDefault},
	{"Settings", "console", "mfa", "administrators do not need MFA. The strictest value is 5m"},
	{"Settings", "session", "token", usesDefault},
	{"Settings", "session", "recheck", usesDefault},
	{"Settings", "session", "max", usesDefault},
}

// zeroApprovals describes a numeric field with the same problem: zero looks like "needs no approval". It is
// never modified.
var zeroApprovals = zeroDuration{"TemporaryGroup", "", "approvals",
	"each request needs one approval. To grant access without approval, use self_approval"}

// FileWarnings returns warnings, with their positions, about values in a mesh.yaml that are written as zero,
// such as "approver_mfa: 0s". Only the file's text shows them: canonical JSON omits such a field, so the
// leader cannot warn about it. Errors in the file are left to [Parse].
func FileWarnings(file string, data []byte) []string { return finding.Texts(FileFindings(file, data)) }

// FileFindings is like [FileWarnings], but returns structured results.
func FileFindings(file string, data []byte) (warnings finding.List) {
	text, _ := usertext.Decode(data)
	fields := slices.DeleteFunc(append(slices.Clone(zeroDurations), zeroApprovals), func(z zeroDuration) bool {
		return !regexp.MustCompile(z.key + `["']?\s*:\s*["']?[-+.]?0`).Match(text)
	})
	if len(fields) == 0 {
		return nil // avoids parsing most files a second time
	}

	limits := strictyaml.Limits{File: MaxFile, Document: MaxRouteSpec}
	for d, err := range strictyaml.Documents(file, data, limits) {
		if err != nil {
			continue
		}
		for _, z := range fields {
			warnings = append(warnings, z.warnings(d)...)
		}
	}
	return warnings
}

func (z zeroDuration) warnings(d strictyaml.Document) (warnings finding.List) {
	if d.Text("kind") != z.kind {
		return nil
	}

	for _, f := range d.Find(z.parent, []string{z.key}) {
		var value Duration
		if f.Text() == "0" || value.UnmarshalText([]byte(f.Text())) == nil && value == 0 {
			problem := f.Problem("%s is the same as leaving the field out, so %s", f.Text(), z.effect)
			warnings = append(warnings,
				finding.About(diag.FindingZeroValue, Ref{z.kind, d.Text("name")}, problem.Error())...)
		}
	}
	return warnings
}
