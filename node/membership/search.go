package membership

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// search holds the state that a disconnected node uses to find its mesh again. The mesh may have been
// restored, may have lost the node's record, or may have replaced all control nodes. The node contacts every
// address that it knows, and trusts a server for one of three reasons (docs/decisions/0098):
//
//   - The view has the server's key as a trusted control node.
//   - An owner has signed a restore that names the server's key.
//   - No known control node responds, and a current or later CA certifies the server: see mayTrustCA.
//
// Only a leader with a quorum can declare that the node's record is missing, since other nodes may lag. A
// proxy without a record must rejoin with a provisioning key, because its certificate says nothing about
// roles or revocation. Reports that the mesh cannot verify are excluded from the digest that confirms a
// restore, because an unauthenticated client could otherwise block the confirmation.
type search struct {
	// introduced holds the control nodes that trusted servers have reported. They are added to this node's
	// views.
	introduced atomic.Pointer[[]*keyring.Node]
	// handedOver is set once no restore needs the revocations in the view, so that a rejoin may discard the
	// view.
	handedOver atomic.Bool

	mu       sync.Mutex // held during a round
	rounds   int        // rounds since the node last received updates
	progress reportProgress
}

const (
	searchAfter  = 4 * time.Second // age of the view at which the search starts
	searchEvery  = 2 * time.Second
	locateEvery  = 8 // a known control node is asked for the others once in this many rounds
	maxAddresses = 32
	// noViewAfter is how long after startup a node without a view assumes that none is stored on disk.
	noViewAfter = 30 * time.Second
)

// keepSearching runs search rounds while the node is disconnected. It returns a RemovedError if a trusted
// server reports that the node was removed.
func (m *Membership) keepSearching(ctx context.Context) error {
	var pacer queryPacer
	started := time.Now()
	for range wait.Ticks(ctx, searchEvery) {
		v := m.Source.Load()
		switch {
		case v == nil:
			m.search.handedOver.Store(time.Since(started) >= noViewAfter)
		case m.connected(v):
			pacer = queryPacer{}
			m.endSearch()
		case m.mayAsk(&pacer):
			if removal := m.searchOnce(ctx).removal; removal != nil {
				return m.override(ctx, *removal)
			}
		}
	}
	return nil
}

// connected reports whether the node is receiving updates from its mesh.
func (m *Membership) connected(v *state.View) bool {
	if m.stopped() || awaitsNewEngine(v) {
		return false
	}
	if m.isControl() {
		return time.Since(m.lastTrusted()) < trustedFor
	}

	age, known := m.Freshness.AgeSinceStart()
	return known && age < searchAfter
}

// endSearch resets the search, so that only the control nodes in the view are trusted again.
func (m *Membership) endSearch() {
	m.search.mu.Lock()
	defer m.search.mu.Unlock()

	m.search.rounds = 0
	m.search.handedOver.Store(false)
	if m.search.introduced.Swap(nil) != nil {
		m.Source.Introduce(nil)
	}
}

// round is the outcome of contacting all addresses once.
type round struct {
	foundTrusted bool
	reportedAll  bool                    // whether a restored mesh has received all of the view's revocations
	reportedMore bool                    // whether it accepted any revocations in this round
	removal      *state.MembershipStatus // set if the node was removed and must exit
}

// searchOnce runs one search round. The node must have a view.
func (m *Membership) searchOnce(ctx context.Context) round {
	m.search.mu.Lock()
	defer m.search.mu.Unlock()

	var r round
	var unknown []*server
	visit := func(s *server, trusted bool) {
		if err := m.visit(ctx, &r, s, trusted); err != nil && ctx.Err() == nil {
			m.Quiet.Info("could not reconnect through a control node", "address", s.address, "error", err)
		}
	}
	known := m.otherAddresses(slices.Concat(m.Leader.Candidates(), m.Identity.ControlNodes()))
	closeAll := m.contactAll(ctx, slices.Concat(known, m.JoinAddresses), func(s *server) {
		v := m.Source.Load()
		if s.knownTo(v) || m.isNewSeed(v, s) {
			visit(s, true)
		} else {
			unknown = append(unknown, s)
		}
	})
	defer closeAll()

	lastResort := !r.foundTrusted || m.absent(m.Source.Followed())
	for _, s := range unknown {
		visit(s, lastResort && m.mayTrustCA(s) && m.certifiedByCA(s))
	}

	m.search.rounds++
	return r
}

// mayTrustCA reports whether a certificate is enough to trust an unknown control node. A stolen snapshot
// contains the CA key, so the node needs a reason to expect new control nodes: it was shut down, it has been
// disconnected for a day, or an owner has signed a restore.
func (m *Membership) mayTrustCA(s *server) bool {
	if m.isControl() || time.Since(m.LastAnswer()) < searchAfter {
		return false
	}

	age, known := m.Freshness.AgeSinceStart()
	return !known || age >= keyring.ExpireAfter ||
		s.restore != nil && m.verifyRestore(m.Source.Load(), s.restore, false) == nil
}

// certifiedByCA reports whether a current or later CA certifies a server. It returns false if the server
// announces a restore that this node rejects.
func (m *Membership) certifiedByCA(s *server) bool {
	v := m.Source.Load()
	err := v.Keyring.VerifyLaterControlNode(s.chain[0], s.located.GetSuccession(), m.Now())
	if err == nil && s.announcesRestore(v) {
		err = m.verifyRestore(v, s.restore, true)
	}
	if err != nil {
		m.Quiet.Warn("cannot verify the identity of a control node", "address", s.address, "error", err)
	}
	return err == nil
}

// visit tells a control node about this node and, if the server is trusted, acts on its responses. An
// untrusted server only learns that this node is running, so that its administrator does not wait for the
// node in vain.
func (m *Membership) visit(ctx context.Context, r *round, s *server, trusted bool) error {
	ctx, cancel := context.WithTimeout(ctx, reportDenialsWithin)
	defer cancel()

	v := m.Source.Load()
	restored := s.announcesRestore(v)
	var refusal error
	if restored {
		refusal = m.acceptRestore(v, s, trusted)
	}
	if trusted && refusal == nil && (s.located != nil || restored && s.isSeedOf(s.founding())) {
		m.introduce(s)
	}
	r.foundTrusted = r.foundTrusted || trusted

	// Request the status before sending any report. If the mesh has no record of this node, that request gives
	// it the node's certificate.
	resp, err := m.requestStatus(ctx, s)
	switch {
	case refusal != nil:
		return errors.Join(refusal, m.reportRefusal(ctx, v, s, refusal))
	case !trusted:
		return fault.New(fault.Denied, "this node does not know control node %s. If all control nodes were "+
			"replaced, restart this node", s.id)
	case fault.Is(err, fault.Unauthenticated), err == nil && m.stopped():
		// This node cannot replicate, so periodically ask the server for the control nodes. Otherwise it would
		// never learn of a leader that joined after its view was last updated.
		if m.search.rounds%locateEvery == 0 && s.located == nil && s.locate(ctx) == nil {
			m.introduce(s)
		}
	}

	// There is no report to wait for unless the mesh was restored. Do not wait behind a tunnel endpoint either,
	// because the endpoint chooses the control node itself, and may never choose the leader.
	if !restored || m.Via != nil {
		m.search.handedOver.Store(true)
	}
	if err != nil {
		return err
	}

	if restored {
		err = m.reportDenials(ctx, r, s, resp)
	}
	if !fault.Is(err, fault.Unavailable) && ctx.Err() == nil {
		m.search.handedOver.Store(true)
	}

	if st := m.statusOf(resp); st.State.Final() {
		r.removal = &st
	} else if st.Evicted() {
		m.saveStatus(st)
	}
	return err
}

// introduce adds a trusted server, and the control nodes that it reports, to this node's views. It does
// nothing on a control node, whose log may belong to another history and must not be replicated with them.
func (m *Membership) introduce(s *server) {
	if m.isControl() {
		return
	}

	byID := map[string]*keyring.Node{}
	if before := m.search.introduced.Load(); before != nil {
		for _, n := range *before {
			byID[n.ID] = n
		}
	}
	if s.located != nil {
		clear(byID)
	} else if byID[s.id] != nil {
		return
	}
	for _, n := range s.controlNodes() {
		byID[n.ID] = n
	}

	nodes := slices.Collect(maps.Values(byID))
	m.search.introduced.Store(&nodes)
	m.Source.Introduce(nodes)
}
