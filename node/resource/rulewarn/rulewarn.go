// Package rulewarn turns the problems of stored rules into status warnings.
package rulewarn

import (
	"fmt"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxListed limits the number of warnings in one list, and therefore the number of metric series.
const maxListed = 20

// Unsafe returns urgent warnings about stored hazards.
func Unsafe(hazards []resource.Hazard) []*iapmeshv1.Warning {
	found := make([]resource.RuleWarning, len(hazards))
	for i, h := range hazards {
		found[i] = resource.RuleWarning{Resource: h.Resource, Text: h.Warning()}
	}

	out := list(iapmeshv1.WarningKind_WARNING_KIND_UNSAFE_RULE, found)
	for i, h := range hazards[:min(len(hazards), maxListed)] {
		out[i].Code = h.Code
	}
	return out
}

// Doubtful returns warnings about rules that are unlikely to do what their authors intended.
func Doubtful(found []resource.RuleWarning) []*iapmeshv1.Warning {
	return list(iapmeshv1.WarningKind_WARNING_KIND_RULE, found)
}

// list returns a warning for each of the first maxListed problems, and one more that counts the rest.
func list(kind iapmeshv1.WarningKind, found []resource.RuleWarning) (out []*iapmeshv1.Warning) {
	for _, w := range found[:min(len(found), maxListed)] {
		out = append(out, &iapmeshv1.Warning{
			Kind: kind, Subject: w.Resource.String(), Text: w.String(),
			Command: fmt.Sprintf("iapmesh get %s %s -o yaml", strings.ToLower(w.Resource.Kind), w.Resource.Name),
		})
	}
	if len(found) <= maxListed {
		return out
	}

	var omitted []string
	for _, w := range found[maxListed:] {
		omitted = append(omitted, finding.Object(w.Resource.String()))
	}
	return append(out, &iapmeshv1.Warning{
		Kind: kind, Subject: "more resources", Objects: omitted,
		Text: fmt.Sprintf("this list omits %s about rules", phrase.Count(len(omitted), "more warning")),
	})
}
