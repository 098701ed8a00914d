// Package state builds the View: all keys, nodes, revocations, routes and policies of one revision. Every
// request reads one view and nothing else, so it never meets a new route with an old policy. The package
// also converts between the entries of the store and the types of keyring, and has the Source, which
// follows the store and publishes new views.
//
// Invariants. A View never changes after it is published, and each one has a higher revision than the one
// before. If this node cannot compile a new configuration, it reports that and continues with the previous
// one; changes of keys and revocations are still applied.
package state

import (
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// View is the state of the mesh at one revision, compiled. A request loads it once.
type View struct {
	Revision revision.Revision
	Keyring  *keyring.Snapshot
	Config   *resource.Configuration // never nil; empty before the first apply
	// Problem is nil if this program understands the state. Otherwise the view must let nobody in: Config is an
	// earlier configuration, or Keyring lacks a revocation.
	Problem *Problem
	// ConfigRevision is that of the last apply that changed something.
	ConfigRevision revision.Revision

	format   *iapmeshv1.StateFormat // nil: no feature is in use
	requests *accessRequests        // nil: none
	webhooks *webhooks              // nil: none

	unusedWraps *[]WrapPath                      // nil: none
	deviceCRLs  *map[string]*iapmeshv1.DeviceCRL // nil: none
	cutoffs     *cutoffShards                    // nil: none

	adminSessions *map[string]*iapmeshv1.AdminSession // nil: none

	nameIDs *iapmeshv1.NameIDDefaults // nil: no leader after 0.3 has written them yet
	// createdWithFormat says that one commit wrote meta/format and meta/mesh, as init of 0.3 does.
	createdWithFormat bool
}

// Programs that were written against a release may compare views, so no field can be a slice or a map.
var _ map[View]bool

// Selects reports whether a node may handle identity for a route: it is trusted, a proxy, and its selector
// covers the route.
func (v *View) Selects(n *keyring.Node, r *resource.Route) bool {
	return n != nil && n.HasRole(keyring.RoleProxy) && r.Selected(n.RouteSelector)
}
