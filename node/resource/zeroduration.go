package resource

import (
	"errors"
	"regexp"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/text/strictyaml"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
)

// guard is a field that limits the age of something that grants access. Zero reads like the strictest limit,
// but is the same as omitting the field, so it is refused.
type guard struct {
	path      string
	value     *Duration
	effect    string // completes "zero would"
	strictest string
	omitted   string // completes "remove the field if you want"
}

func guardsOf(spec Spec) []guard {
	switch s := spec.(type) {
	case *Settings:
		return []guard{{"console.mfa", &s.Console.MFA,
			"turn the check off, so administrators would get in without MFA", "5m", "no check"}}
	case *TemporaryGroup:
		return []guard{{"approver_mfa", &s.ApproverMFA,
			"turn the check off, so approvers would grant access without MFA", "1m", "no check"}}
	case *Route:
		return []guard{{"max_staleness", &s.MaxStaleness,
			"mean the default, so a node that is cut off would admit revoked users for a day", "2s", "the default"}}
	}
	return nil
}

// omitted marks a guard that a text has not set. No text can produce a negative duration.
const omitted Duration = -1

// markGuards prepares an empty spec for decoding. Without the mark, a zero and an omitted field would decode
// to the same value. Unlike a search of the text, this finds every spelling that the decoder accepts.
func markGuards(spec Spec) {
	for _, g := range guardsOf(spec) {
		*g.value = omitted
	}
}

// checkGuards removes the marks of markGuards from a decoded spec, and returns an error for each guard that
// the text set to zero.
func checkGuards(spec Spec) error {
	var errs []error
	for _, g := range guardsOf(spec) {
		switch *g.value {
		case omitted:
			*g.value = 0
		case 0:
			errs = append(errs, diag.FieldError(g.path, ": zero would %s. Write a longer duration (the "+
				"strictest is %s), or remove the field if you want %s", g.effect, g.strictest, g.omitted))
		}
	}
	if len(errs) == 0 {
		return nil
	}
	return spec.Ref().about(diag.At(spec.Ref().String(), errors.Join(errs...)))
}

// origin says where the text of a resource comes from.
type origin int

const (
	newInput   origin = iota // a user or a program wants to apply it
	storedText               // it was applied earlier, so it must open even if it sets a guard to zero
)

// zeroDuration describes a field for which a zero duration is the same as omitting the field, although a
// reader might expect it to mean "immediately" or "unlimited".
type zeroDuration struct {
	kind, parent, key string
	effect            string // completes "0s is the same as leaving the field out, so"
}

const usesDefault = "the default applies. Set the duration that you want"

// zeroDurations lists all such fields that are not guards. A test checks both lists against every duration
// field of every kind. It is never modified.
var zeroDurations = []zeroDuration{
	{"Route", "", "timeout", usesDefault},
	{"Route", "", "body_timeout", usesDefault},
	{"Route", "", "connect_timeout", usesDefault},
	{"Route", "", "idle_timeout", "idle connections stay open"},
	{"Settings", "", "hsts", "nodes send no Strict-Transport-Security header, not even max-age=0"},
	{"Settings", "", "jwks_max_age", usesDefault},
	{"Settings", "", "session_key_rotation", usesDefault},
	{"Settings", "", "assertion_key_rotation", usesDefault},
	{"Settings", "session", "token", usesDefault},
	{"Settings", "session", "recheck", usesDefault},
	{"Settings", "session", "max", usesDefault},
}

// zeroApprovals describes a numeric field with the same problem: zero looks like "needs no approval". It is
// never modified.
var zeroApprovals = zeroDuration{"TemporaryGroup", "", "approvals",
	"each request needs one approval. To grant access without approval, use self_approval"}

// FileWarnings returns warnings, with their positions, about values in a mesh.yaml that are written as zero,
// such as "timeout: 0s". Only the file's text shows them: canonical JSON omits such a field, so the
// leader cannot warn about it. Errors in the file are left to [Parse].
func FileWarnings(file string, data []byte) []string { return finding.Texts(FileFindings(file, data)) }

// FileFindings is like [FileWarnings], but returns structured results.
func FileFindings(file string, data []byte) (warnings finding.List) {
	text := usertext.Decode(data)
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

func (z zeroDuration) warnings(d strictyaml.Document) finding.List {
	f, found := d.Find(strings.TrimPrefix(z.parent+"."+z.key, "."))
	if !found || d.Text("kind") != z.kind {
		return nil
	}

	var value Duration
	if f.Text() != "0" && (value.UnmarshalText([]byte(f.Text())) != nil || value != 0) {
		return nil
	}

	problem := f.Problem("%s is the same as leaving the field out, so %s", f.Text(), z.effect)
	return finding.About(diag.FindingZeroValue, Ref{z.kind, d.Text("name")}, problem.Error())
}
