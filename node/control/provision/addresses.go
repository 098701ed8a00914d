package provision

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// changeEvery and changeBurst limit how often one node's record may be updated with new addresses or
// features, because each update is a commit.
const (
	changeEvery = time.Minute
	changeBurst = 5
)

// heardAddresses holds the addresses that nodes reported when they last called this control node, whether or
// not it is the leader. Node records cannot be updated without a leader, so control nodes that have all
// changed addresses use the reported addresses to find each other.
type heardAddresses struct {
	mu    sync.Mutex
	nodes map[string]keyring.Addresses // guarded by mu
}

// Hear stores the addresses that an authenticated node reports for itself.
func (h *heardAddresses) Hear(node string, reported *iapmeshv1.Addresses) error {
	if reported == nil {
		return nil
	}

	a := state.AddressesOf(reported)
	if err := a.Validate(); err != nil {
		return fmt.Errorf("report: %w", err)
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	if h.nodes == nil {
		h.nodes = map[string]keyring.Addresses{}
	}
	h.nodes[node] = a
	return nil
}

// HeardAddresses returns the addresses that a node reported when it last called this control node. The result
// is empty if the node has not called.
func (s *Service) HeardAddresses(node string) keyring.Addresses {
	s.Heard.mu.Lock()
	defer s.Heard.mu.Unlock()
	return s.Heard.nodes[node]
}

// FollowAddresses updates node records with the addresses that the nodes report. A node can report only its
// own addresses.
func (s *Service) FollowAddresses(ctx context.Context, v *state.View) error {
	_, since := s.Leading()
	var errs []error

	for _, n := range v.Keyring.TrustedNodes() {
		report, _ := s.Reports.Get(n.ID)
		// Skip reports from before this term, because another leader may have received a newer address.
		if report.GetAddresses() == nil || report.At.Before(since) {
			continue
		}

		to := state.AddressesOf(report.GetAddresses())
		if to == n.Addresses || !s.mayChange(n.ID+" addresses") {
			continue
		}

		_, err := s.ActConcurrently(ctx, "change the addresses of node "+n.ID, func(t *txn.Tx) error {
			fresh, err := t.Node(n.ID)
			if err != nil {
				return err
			}
			moved, err := keyring.MoveNode(*fresh, to)
			if err != nil {
				return err
			}
			t.Put(state.PutNode(&moved))
			t.Record(action.MoveNode, "node/"+n.ID,
				map[string]string{"node": n.ID, "name": n.Name, "from": n.Addresses.String(), "to": to.String()})
			return nil
		})
		if err != nil {
			errs = append(errs, err)
			continue
		}

		s.Logger.Info("node addresses changed", "peer", n.ID, "name", n.Name, "from", n.Addresses, "to", to)
	}

	return errors.Join(errs...)
}

// mayChange reports whether the rate limit allows another update to the named part of a node's record.
func (s *Service) mayChange(part string) bool {
	return s.limiters.Of(part, rate.Every(changeEvery), changeBurst).AllowN(s.Now(), 1)
}
