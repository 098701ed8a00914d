package policy

import "slices"

// Requirement is a forbid that denies every caller who lacks MFA, an authentication class or a managed
// device, such as the policies that the console's form generates. A forbid that exempts some callers is not a
// Requirement.
type Requirement struct {
	ID       string // ID of the forbid
	Under    string // the path prefix that it covers; empty for the whole route
	MFA, ACR bool
	Devices  []string // the device authorities that it names
}

// Requirements lists the requirements that forbids place on a route. The caller must not modify the result.
func (s *Set) Requirements(route string) []Requirement {
	rt := s.routes[route]
	if rt == nil {
		return nil
	}

	rt.demandsOnce.Do(rt.findDemands)
	return rt.requirements
}

// requirementOf returns the Requirement that a rule expresses, if any. It inspects the rule's normal form, so
// "unless" and "when not" are equivalent.
func requirementOf(r *rule) (req Requirement, ok bool) {
	if !r.forbid || r.needs&needSignIn == 0 {
		return req, false
	}

	req.ID = string(r.id)
	f := formulaOf(r)
	if i := slices.IndexFunc(f.parts, (*formula).isPathPrefix); i >= 0 && !f.any {
		req.Under = f.parts[i].term.text()
		f = join(false, slices.Delete(f.parts, i, i+1)...)
	}

	req.MFA = f.holdsWithout(func(t *term) bool {
		return t.attribute == "context.session.mfaAge" || t.attribute == "context.session.amr" && t.text() == "mfa"
	})
	req.ACR = f.holdsWithout(func(t *term) bool { return t.attribute == "context.session.acr" && !t.guard })

	isDevice := func(t *term) bool { return t.attribute == "context.session.devices" && !t.guard }
	if f.holdsWithout(isDevice) {
		for t := range f.terms() {
			if t.negated && isDevice(t) {
				req.Devices = append(req.Devices, t.text())
			}
		}
	}
	return req, req.MFA || req.ACR || len(req.Devices) > 0
}

func (f *formula) isPathPrefix() bool {
	t := f.term
	return t != nil && t.attribute == "context.http.under" && !t.negated && !t.guard
}

// holdsWithout reports whether the formula is guaranteed to be true if all selected comparisons are false.
func (f *formula) holdsWithout(selected func(*term) bool) bool {
	switch {
	case f.term != nil:
		return f.term.negated && selected(f.term)
	case f.any:
		return slices.ContainsFunc(f.parts, func(p *formula) bool { return p.holdsWithout(selected) })
	}
	return !slices.ContainsFunc(f.parts, func(p *formula) bool { return !p.holdsWithout(selected) })
}
