package restore

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// refusal is a node's own explanation of why it rejects a restore. It does not affect the state.
type refusal struct {
	epoch uint64 // epoch of the restore
	// nodeEpoch is the node's own epoch if the node rejects the restore because of that epoch, and 0 otherwise.
	nodeEpoch uint64
	text      string
	heard     time.Time
}

const (
	refusalTTL = time.Minute // nodes repeat their refusal every few seconds
	maxRefusal = 300         // maximum text length in bytes
)

// noteRefusal stores a node's reason for rejecting the last restore, even if the restore is already
// confirmed.
func (s *Service) noteRefusal(
	c *keyring.Contents, body *iapmeshv1.DenialReport, req *iapmeshv1.ReportDenialsRequest, ekm [32]byte,
) error {
	if err := s.verifyReporter(c, body.NodeId, req, ekm); err != nil {
		return err
	}
	switch {
	case c.Restoration == nil || c.Restoration.Statement.NewEpoch != body.Epoch:
		return fault.New(fault.Conflict, "report a refusal: the last restore was not for epoch %d", body.Epoch)
	case len(body.Refusal) > maxRefusal, body.NodeEpoch > math.MaxUint32,
		body.NodeEpoch != 0 && body.NodeEpoch < body.Epoch:
		return fault.New(fault.Invalid, "report a refusal: the text is too long or the epoch is invalid")
	}

	r := &s.restoredDenials
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.refusals == nil {
		r.refusals = map[string]refusal{}
	}
	r.refusals[body.NodeId] = refusal{epoch: body.Epoch, nodeEpoch: body.NodeEpoch, text: body.Refusal,
		heard: s.Now()}
	return nil
}

// RefusalWarnings returns a warning for each running node that rejects the last restore and for each key that
// a restore has disabled, plus one warning if reported revocations are not in force.
func (s *Service) RefusalWarnings(v *state.View) []*iapmeshv1.Warning {
	if v == nil || v.Keyring.Restoration == nil {
		return nil
	}

	out := append(s.refusalWarnings(v), disabledKeyWarnings(v, s.Now())...)
	if s.claims.verifiedProblem(&v.Keyring.Contents, s.Now()) != "" {
		out = append(out, &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_LOST_COMMITS,
			Subject: "restore", Command: "iapmesh get restore",
			Text: "nodes that joined after the snapshot have reported revocations that are not in force"})
	}
	return out
}

// refusalWarnings returns a warning for each node that has rejected the last restore in v.
func (s *Service) refusalWarnings(v *state.View) (out []*iapmeshv1.Warning) {
	nodes := map[string]*keyring.Node{}
	statement := &v.Keyring.Restoration.Statement
	s.restoredDenials.mu.Lock()
	refusals := maps.Clone(s.restoredDenials.refusals)
	s.restoredDenials.mu.Unlock()

	maps.DeleteFunc(refusals, func(id string, r refusal) bool {
		n := cmp.Or(v.Keyring.Nodes[id], s.UnknownNode(id))
		nodes[id] = n
		return n == nil || n.State == keyring.NodeRevoked || r.epoch != statement.NewEpoch ||
			s.Now().Sub(r.heard) > refusalTTL
	})

	latest, command := uint64(0), "restore"
	for _, r := range refusals {
		latest = max(latest, r.nodeEpoch)
	}
	if statement.Kind == keyring.RestoreSurvivor {
		command = "recover"
	}

	for _, id := range slices.Sorted(maps.Keys(refusals)) {
		r, name := refusals[id], nodes[id].Name
		text := fmt.Sprintf("%s rejected the restore with %q: restart it, and if it still does, join it again "+
			"with an empty data directory", name, r.text)
		if r.nodeEpoch != 0 {
			text = fmt.Sprintf("%s is in epoch %d: %s again with --epoch %d", name, r.nodeEpoch, command, latest+1)
		}
		out = append(out, &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_RESTORATION_REFUSED,
			Subject: id, Text: text + ". Until then it receives no revocations and may still serve users"})
	}
	return out
}
