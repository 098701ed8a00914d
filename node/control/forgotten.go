package control

import (
	"bytes"
	"slices"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// Forgotten describes commits that the mesh has lost because other control nodes lost their data, but that
// one control node still had.
type Forgotten struct {
	After, Until revision.Revision // the last commit shared by both states, and the last lost commit
	Denials      []keyring.Denial
}

// FindForgotten compares a discarded state with the current one to find the lost commits. Both states have
// the same history up to their last common entry, and anything written to the discarded state after that was
// lost.
func FindForgotten(lost, present []store.Entry) *Forgotten {
	have := make(map[string]store.Entry, len(present))
	for _, e := range present {
		have[e.Key] = e
	}

	f := &Forgotten{}
	for _, e := range lost {
		if p, ok := have[e.Key]; ok && p.Revision.Same(e.Revision) && bytes.Equal(p.Value, e.Value) &&
			f.After.Before(e.Revision) {
			f.After = e.Revision
		}
		if f.Until.Before(e.Revision) {
			f.Until = e.Revision
		}
	}

	newer := slices.DeleteFunc(slices.Clone(lost),
		func(e store.Entry) bool { return !f.After.Before(e.Revision) })
	v, _ := state.Build(newer, f.Until) // undecodable records yield no denials
	f.Denials = v.Keyring.Denials()

	for _, k := range v.Keyring.Keys {
		if k.State == keyring.KeySuspended {
			f.Denials = append(f.Denials, keyring.Denial{Kind: keyring.DenyKey, Value: k.ID, State: string(k.State),
				Reason: k.Reason})
		}
	}
	for n := range v.Keyring.AllNodes() {
		if n.State == keyring.NodeLeft {
			f.Denials = append(f.Denials, keyring.Denial{Kind: keyring.DenyNode, Value: n.ID, State: string(n.State),
				Reason: n.Reason, At: n.StateSince})
		}
	}

	for _, r := range v.Keyring.Revocations[keyring.RevokeSession] {
		f.Denials = append(f.Denials, keyring.Denial{Kind: keyring.DenySession, Value: r.Value, Reason: r.Reason,
			By: r.By, At: r.At})
	}
	return f
}
