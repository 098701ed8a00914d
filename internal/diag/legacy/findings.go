package legacy

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Response fills in the structured fields that an older node left out of an API response.
func Response(resp any) {
	switch r := resp.(type) {
	case *iapmeshv1.ApplyResponse:
		r.Findings = Findings(r.Findings, r.Warnings)
	case *iapmeshv1.DeleteResourceResponse:
		r.Findings = Findings(r.Findings, r.Warnings)
	case *iapmeshv1.SetSecretResponse:
		r.Findings = Findings(r.Findings, r.Warnings)
	case *iapmeshv1.SetRegionSecretResponse:
		r.Findings = Findings(r.Findings, r.Warnings)
	case *iapmeshv1.RevokeResponse:
		r.Findings = Findings(r.Findings, r.Warnings)
	case *iapmeshv1.ListAccessResponse:
		accessTerms(r.Terms)
		for _, row := range r.Access {
			accessTerms(row.Terms)
		}
	}
}

// accessTerms recovers the fields of access terms from their descriptions.
func accessTerms(terms []*iapmeshv1.AccessTerm) {
	for _, t := range terms {
		t.Anyone = t.Anyone || strings.HasPrefix(t.Who, "anyone")
		t.NeedsSignIn = t.NeedsSignIn || slices.Contains(t.When, "after a new sign-in")
		if m := termGroups.FindStringSubmatch(t.Who); m != nil && len(t.Groups) == 0 {
			t.Groups = strings.Split(m[1], " or ")
		}
	}
}

var termGroups = lazy.MustCompile(`^in group (.+?)( or \d+ others)?( and | \(the user's groups|$)`)

const reroutedText = `: its requests go to (\S+) instead of (\S+)$`

// findingTexts matches the warnings of releases 0.4 and 0.5 that clients need to distinguish. The first match
// wins. The objects field is a regexp template that expands to a comma-separated list.
var findingTexts = []struct {
	code, objects string
	text          *lazy.Regexp
}{
	{diag.FindingRoutePublic, "$1", lazy.MustCompile(`^(Route/\S+) becomes public: `)},
	{diag.FindingRouteMorePublic, "$1", lazy.MustCompile(`^(Route/\S+) is public, and may now `)},
	{diag.FindingAddressPublic, "$3, $2, address/$1",
		lazy.MustCompile(`^(.+) may become public` + reroutedText)},
	{diag.FindingAddressRerouted, "$3, $2, address/$1",
		lazy.MustCompile(`^(.+) (?:falls under different|gets other) rules` + reroutedText)},
	{diag.FindingForbidRemoved, "$1, $2",
		lazy.MustCompile(`^(Policy/\S+) has a forbid: .* allowed on (.+?)(?: and more)?$`)},
	{diag.FindingForbidNoRoute, "$1", lazy.MustCompile(`^(Policy/\S+): .*: it applies to no route$`)},
	{diag.FindingSecretMissing, "$1, secret/$2", lazy.MustCompile(`^(\S+): there is no secret ([^\s:]+)`)},
	{diag.FindingSecretShared, "$1, secret/$2",
		lazy.MustCompile(`^(?:(\S+): )?secret (\S+) is set (?:both )?for a region and `)},
	{diag.FindingOmitted, "$1", lazy.MustCompile(`^(\S+): and \d+ more values?$`)},
	{diag.FindingUnclassified, "$1", lazy.MustCompile(`^([A-Z]\w+/[^\s:]+)?`)},
}

// unprovenText matches the "(not proven" marker of release 0.5, and the inconclusive results that 0.4 did not
// mark.
var unprovenText = lazy.MustCompile(`\(not proven|: it could not be checked: |: found no request with |` +
	`: it has too many combinations | matches no request that could be found`)

// Findings returns the findings of a response. If the leader sent none, Findings derives them from the
// warnings.
func Findings(findings finding.List, warnings []string) finding.List {
	if len(findings) > 0 {
		return findings
	}

	for _, text := range warnings {
		f := classifyFinding(text)
		omitted := f.Code == diag.FindingOmitted // any of the omitted results may be unproven
		f.Unproven = omitted || unprovenText.MatchString(text)
		f.Incomplete = omitted || f.Code == diag.FindingUnclassified || strings.HasSuffix(text, " and more")
		findings = append(findings, f)
	}
	return findings
}

func classifyFinding(text string) *iapmeshv1.Finding {
	f := &iapmeshv1.Finding{Text: text}
	for _, known := range findingTexts {
		match := known.text.Compiled().FindStringSubmatchIndex(text)
		if match == nil {
			continue
		}

		f.Code = known.code
		refs := known.text.Compiled().ExpandString(nil, known.objects, text, match)
		for ref := range strings.SplitSeq(string(refs), ", ") {
			if ref != "" {
				f.Objects = append(f.Objects, finding.Object(ref))
			}
		}
		break
	}
	return f
}
