package membership

import (
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// This file handles the return of a private proxy whose key allows a long absence. See docs/decisions/0085.

// OldView returns an error if this node's view may be so old that it must refuse all requests, regardless of
// what their routes allow. Call it before loading the view used to authorize a request.
func (m *Membership) OldView() error {
	v := m.Source.Load()
	if v == nil {
		return fault.New(fault.Unavailable, "no view of the mesh yet")
	}

	own := v.Keyring.Nodes[m.Identity.NodeID]
	if own != nil && own.HasRole(keyring.RoleProxy) && m.awaitsState() {
		return fault.New(fault.Unavailable, "this node was off for %s, and waits up to %s for a control node to "+
			"send it the current state", phrase.About(m.Freshness.Downtime()), phrase.Duration(stateWait))
	}
	if own == nil || !own.Private {
		return nil
	}

	old := false
	if v.Keyring.AllowedAbsence(own) != 0 {
		// Ignore the view age that was saved to disk. A machine without a clock battery boots with the time at
		// which it stopped, so that age would be too low.
		age, known := m.Freshness.AgeSinceStart()
		old = !known || age >= keyring.ExpireAfter || own.State == keyring.NodeExpired
	} else if age, known := m.Freshness.Age(); known && age >= keyring.ExpireAfter {
		// This old view may not show that the node was later bound to a key that allows a long absence. Refuse
		// requests if the certificate is valid: other proxies send requests again once the node has renewed it,
		// and by then the node is about to receive the current state.
		old = m.Now().Before(m.Presented.Certificate().Leaf.NotAfter)
	}

	if old {
		return fault.New(fault.Unavailable, "this node may have been offline for a long time and will not serve "+
			"users until a control node sends it the current state")
	}
	return nil
}

// absent reports whether view v allows this node a long absence, and is more than a day old or of unknown
// age.
func (m *Membership) absent(v *state.View) bool {
	own := v.Keyring.Nodes[m.Identity.NodeID]
	if own == nil || v.Keyring.AllowedAbsence(own) == 0 {
		return false
	}
	age, known := m.Freshness.Age()
	return !known || age >= keyring.ExpireAfter
}
