// Package impact finds the consequences of a configuration change that comparing policies does not reveal:
// who gains or loses an administrative role, which keys and nodes lose routes, and which private keys would
// be stored.
//
// The checks report nothing if nothing changes, and perform no I/O. Findings name users, keys and nodes, so
// they must be shown only to callers who may list those objects.
package impact

import (
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Size limits for one finding.
const (
	namesShown = 10  // names shown per list in the text
	maxObjects = 100 // a finding with more objects is marked incomplete
)

// Change is a proposed configuration, and the state of the mesh that it would apply to.
type Change struct {
	Before, After *resource.Configuration
	Keyring       *keyring.Snapshot
	Now           time.Time

	Users   []identity.Identity     // as of their last sign-in
	Caller  string                  // the caller's subject; empty for a stored profile
	Session *iapmeshv1.AdminSession // the caller's session; nil unless created by "iapmesh admin login"
}

// PrivateKeys finds private keys in new and updated resources. Package resource rejects most private keys,
// but has always accepted a key in a field whose name contains a dot, or in any list item but the first.
func (c Change) PrivateKeys() (out finding.List) {
	for _, d := range c.After.Documents() {
		if d.Hash != c.Before.Document(d.Ref()).Hash && resource.HasPrivateKey(d.JSON) {
			out = append(out, newFinding(diag.FindingPrivateKey, d.Ref(), "this resource contains a private "+
				"key. The configuration is not secret and old revisions are kept: remove the key, and replace it "+
				"if it has been applied"))
		}
	}
	return out
}

// edits reports whether the change creates, updates or deletes a route.
func (c Change) edits(r *resource.Route) bool {
	return c.Before.Document(r.Ref()).Hash != c.After.Document(r.Ref()).Hash
}

// newFinding returns a finding about a resource and other objects.
func newFinding(code string, about resource.Ref, text string, objects ...string) *iapmeshv1.Finding {
	f := finding.About(code, about, text)[0]
	f.Objects = slices.Compact(append(f.Objects, objects[:min(len(objects), maxObjects)]...))
	f.Incomplete = len(objects) > maxObjects
	return f
}
