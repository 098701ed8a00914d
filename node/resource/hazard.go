package resource

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/policy"
)

// Hazard is a part of a configuration that is evidently a mistake, such as a rule that admits strangers. A
// review refuses the hazards that a change introduces. Stored hazards never block a change, but status and
// "check --snapshot" report them. See docs/decisions/0145.
type Hazard struct {
	Code     string // a finding code of the class finding.Refused
	Resource Ref    // the resource to correct, on which an owner can also accept the code
	// Subject identifies the hazard within its resource. It must survive unrelated edits, such as reordering
	// the rules, and must differ if an edit lets more callers in. It is never shown.
	Subject string

	Problem string // who gets in, as in "allow[0]: anyone would get in without a sign-in"
	Remedy  string // the correct form, as in "allow a group instead"
	Closed  bool   // as long as the hazard is stored, the mesh does not admit those whom Problem names
	// ClosedTo names the callers who are kept out, if they are only some of those whom Problem names.
	ClosedTo string

	// OnlyIfEdited is set if a change to another resource may cause the hazard, because that change is meant
	// to close it.
	OnlyIfEdited bool
	// Narrows, if set, reports whether the configuration before a change let in everyone whom Problem names.
	Narrows func(before *Configuration) bool

	exposure policy.Exposure // what the callers whom Problem names would be allowed, if that is known
}

// exceeds reports whether h lets its callers do more than an earlier version of the same hazard. Removing a
// deny cannot widen a closed rule.
func (h Hazard) exceeds(earlier Hazard) bool {
	permits, forbids := h.exposure.Beyond(earlier.exposure)
	return len(permits) > 0 || len(forbids) > 0 && !h.Closed
}

// hazardChecks lists the checks that find hazards, most serious first. Each depends only on the
// configuration. The list is never modified.
var hazardChecks = []func(*Configuration) []Hazard{
	func(c *Configuration) []Hazard { return c.closed },
	(*Configuration).anyBranchWriters,
	(*Configuration).cachingHazards,
	(*Configuration).endpointHazards,
	(*Configuration).voidHazards,
	(*Configuration).evidentSlips,
	(*Configuration).servicesWithoutSettings,
	(*Configuration).literalCredentials,
}

// Hazards returns the hazards that no owner has accepted. The result is cached, and must not be modified.
func (c *Configuration) Hazards() []Hazard {
	if c == nil || c.slipCache == nil { // c was not compiled
		return nil
	}

	return c.slipCache.hazards.get(context.Background(), func() (all []Hazard) {
		for _, check := range hazardChecks {
			all = append(all, check(c)...)
		}
		return slices.DeleteFunc(all, func(h Hazard) bool { return c.Accepts(h.Resource, h.Code) })
	})
}

// hazardFindings returns a finding for each hazard. A hazard that the change introduces has its own code,
// which finding.Refuse refuses. The others have a harmless code.
func (c *Configuration) hazardFindings(ch Change) (out finding.List) {
	hazards := c.Hazards()
	if len(hazards) == 0 {
		return nil
	}

	type identity struct {
		resource      Ref
		code, subject string
	}
	stored := map[identity][]Hazard{}
	for _, h := range ch.Before.Hazards() {
		id := identity{h.Resource, h.Code, h.Subject}
		stored[id] = append(stored[id], h)
	}

	for _, h := range hazards {
		id, introduced := identity{h.Resource, h.Code, h.Subject}, true
		if earlier := stored[id]; len(earlier) > 0 { // each stored hazard excuses only one
			introduced = h.exceeds(earlier[0])
			stored[id] = earlier[1:]
		}
		if ch.Before != nil && h.Narrows != nil {
			introduced = introduced && !h.Narrows(ch.Before)
		}
		if ch.Before == nil || h.OnlyIfEdited {
			introduced = introduced && ch.Changed(h.Resource)
		}

		if introduced {
			out = append(out, h.refusal()...)
		} else {
			out = append(out, finding.About(diag.FindingUnsafeStored, h.Resource, h.Warning())...)
		}
	}
	return out
}

// refusal returns the finding that refuses a change that introduces the hazard.
func (h Hazard) refusal() finding.List {
	return finding.About(h.Code, h.Resource, sentences(h.Problem, h.Edit()))
}

// Closes reports whether the mesh keeps anyone out because of the stored hazard.
func (h Hazard) Closes() bool { return h.Closed || h.ClosedTo != "" }

// Effect describes a stored hazard, and how the mesh treats it.
func (h Hazard) Effect() string {
	if !h.Closes() {
		return h.Problem
	}
	return sentences(h.Problem, "The rule is closed to "+cmp.Or(h.ClosedTo, "these callers"))
}

// Warning describes a stored hazard and how to resolve it, without naming the resource.
func (h Hazard) Warning() string { return sentences(h.Effect(), h.Edit()) }

// Edit returns the sentences that say how to correct the hazard, and how to accept it.
func (h Hazard) Edit() string {
	correction := "To correct this, " + h.Remedy
	if !slices.Contains(acceptable[h.Resource.Kind], h.Code) {
		return correction
	}

	form := fmt.Sprintf("accept: [%s]", h.Code)
	if h.Resource.Kind == "Route" {
		form = fmt.Sprintf("tags: {%s: %s}", acceptTag, h.Code)
	}
	acceptance := fmt.Sprintf("If it is intended, an owner can add %s to the %s", form, h.Resource.Kind)

	if h.Code == diag.FindingConditionVoid { // the remedy ends with a Policy, which users copy
		return sentences(acceptance, correction)
	}
	return sentences(correction, acceptance)
}

// sentences joins two sentences. The first lacks its full stop, but may be a question.
func sentences(first, second string) string {
	if strings.HasSuffix(first, "?") {
		return first + " " + second
	}
	return first + ". " + second
}

// acceptTag is the tag that lists a route's accepted codes, separated by commas or spaces. Routes use a tag
// instead of a field, so that an owner can accept a code before upgrading from 0.8. Editors cannot set tags.
const acceptTag = "accept"

// acceptable lists the codes that an owner can accept on each kind of resource. The map is read-only.
var acceptable = map[string][]string{
	"Route": {diag.FindingOpenProvider, diag.FindingAnonymousLogin, diag.FindingZonePublic,
		diag.FindingConditionVoid, diag.FindingDenyTypo, diag.FindingLiteralSecret},
	"Policy":  {diag.FindingDenyTypo},
	"Service": {diag.FindingAnyBranch},
}

// Accepts reports whether an owner has accepted a finding code on a resource.
func (c *Configuration) Accepts(ref Ref, code string) bool {
	return slices.Contains(acceptedCodes(c.docs[ref].Spec), code) && slices.Contains(acceptable[ref.Kind], code)
}

func acceptedCodes(spec Spec) []string {
	switch s := spec.(type) {
	case *Route:
		return strings.Fields(strings.ReplaceAll(s.Tags[acceptTag], ",", " "))
	case *Policy:
		return s.Accept
	case *Service:
		return s.Accept
	}
	return nil
}

// unknownAcceptances reports the accepted codes that do not exist. A route may use its tag for something
// else, so only a value that resembles a code counts there.
func (d Document) unknownAcceptances() (errs []error) {
	field, known := "accept", acceptable[d.Ref().Kind]
	_, isRoute := d.Spec.(*Route)
	if isRoute {
		field = "tags." + acceptTag
	}

	for _, code := range acceptedCodes(d.Spec) {
		resembles := func(other string) bool { return names.Near(code, other) }
		if !slices.Contains(known, code) && (!isRoute || slices.ContainsFunc(known, resembles)) {
			errs = append(errs, diag.FieldError(field, ": unknown code %.60q: expected %s", code,
				strings.Join(known, ", ")))
		}
	}
	return errs
}
