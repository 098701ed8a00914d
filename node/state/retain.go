package state

import (
	"slices"

	"github.com/iapmesh/iapmesh/keyring"
)

// Retain enforces the given denials in all later views until release is called, even if the store loses them.
// Retain does not wait for the callbacks that are processing the current view, but release does.
func (s *Source) Retain(denials []keyring.Denial) (release func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.retained = append(s.retained, &denials)

	return func() {
		s.publishing.Lock()
		defer s.publishing.Unlock()

		s.mu.Lock()
		s.retained = slices.DeleteFunc(s.retained, func(set *[]keyring.Denial) bool { return set == &denials })
		s.mu.Unlock()

		if s.followed != nil {
			s.republish()
		}
	}
}

// withRetained returns v with any missing retained denials applied.
func (s *Source) withRetained(v *View) *View {
	s.mu.Lock()
	sets := slices.Clone(s.retained)
	s.mu.Unlock()

	var missing []*keyring.SignedDenial
	for _, set := range sets {
		for _, d := range *set {
			if !v.Keyring.Refuses(&d) {
				missing = append(missing, &keyring.SignedDenial{Denial: d})
			}
		}
	}

	if len(missing) == 0 {
		return v
	}
	return v.amended(func(c *keyring.Contents) { c.Deny(missing, v.Revision) })
}
