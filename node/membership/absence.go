package membership

import (
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// How a private proxy returns whose key allows a long absence. See docs/decisions/0085.

// OldView says why this node must refuse all requests, whatever their routes allow; nil if it need not. Ask
// before you load the view by which you decide.
func (m *Membership) OldView() error {
	v := m.Source.Load()
	if v == nil {
		return fault.New(fault.Unavailable, "no view of the mesh yet")
	}
	own := v.Keyring.Nodes[m.Identity.NodeID]
	if own == nil || !own.Private {
		return nil
	}
	old := false
	if v.Keyring.AllowedAbsence(own) != 0 {
		// Not by the saved age: a machine without a battery starts with the time at which it stopped.
		age, known := m.Freshness.AgeSinceStart()
		old = !known || age >= keyring.ExpireAfter || own.State == keyring.NodeExpired
	} else if age, known := m.Freshness.Age(); known && age >= keyring.ExpireAfter {
		// It may have been bound to such a key meanwhile. Other proxies send it requests again once it has renewed
		// its certificate, and then the present state is only a moment away.
		old = m.Now().Before(m.Presented.Certificate().Leaf.NotAfter)
	}
	if old {
		return fault.New(fault.Unavailable, "this node may have been offline for a long time and will not serve "+
			"users until a control node sends it the current state")
	}
	return nil
}

// absent reports whether a view is more than a day old, and says that this node may be away for so long.
func (m *Membership) absent(v *state.View) bool {
	own := v.Keyring.Nodes[m.Identity.NodeID]
	if own == nil || v.Keyring.AllowedAbsence(own) == 0 {
		return false
	}
	age, known := m.Freshness.Age()
	return !known || age >= keyring.ExpireAfter
}
