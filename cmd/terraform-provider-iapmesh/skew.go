package main

import (
	"bytes"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource/skew"
)

// unreadable is a stored resource that is too new for this provider.
type unreadable struct {
	gap  *skew.Gap
	spec []byte
}

// checkUnreadable refuses a change that would replace an unreadable resource, or rename a resource to which
// an unreadable resource may refer.
func (c change) checkUnreadable(now *stored) error {
	for _, u := range now.unreadable {
		if u.gap.Ref == c.after.Ref() || c.renames() && bytes.Contains(u.spec, []byte(c.before.Ref().Name)) {
			return errTooOld(u.gap)
		}
	}
	return nil
}

// errTooOld returns the error for a resource that is too new for this provider. It is a Conflict, so that
// mesh.change does not retry.
func errTooOld(gap *skew.Gap) error {
	return fault.New(fault.Conflict, "%s: install the provider version that matches the mesh", gap)
}
