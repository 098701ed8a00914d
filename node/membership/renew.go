package membership

import (
	"context"
	"crypto/x509"
	"math/rand/v2"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	renewRetry   = 30 * time.Second // after a renewal that was not answered; others trust the record meanwhile
	renewLook    = 10 * time.Second // a clock goes on while the machine sleeps, and a timer does not
	confirmRetry = 5 * time.Second
)

// keepCertificate confirms the join and then renews the certificate until ctx ends. After a refusal it asks
// again: a quarantined node may be released.
func (m *Membership) keepCertificate(ctx context.Context) error {
	return m.keepRenewing(ctx, m.confirm(ctx))
}

// confirm tells the mesh that this node has its certificate. It returns before when not to renew.
func (m *Membership) confirm(ctx context.Context) (notBefore time.Time) {
	for ctx.Err() == nil {
		if m.hasState(keyring.NodeActive) {
			return time.Time{}
		}
		_, err := m.Leader.Mesh("confirm the join").Confirm(ctx, &iapmeshv1.ConfirmRequest{})
		if err == nil || ctx.Err() != nil {
			return time.Time{}
		}
		if fault.Is(err, fault.Conflict) { // the node has expired: a renewal makes it active again
			return m.Now().Add(m.tryRenew(ctx))
		}
		m.Logger.Warn("join not confirmed", "error", err)
		_ = wait.Sleep(ctx, confirmRetry)
	}
	return time.Time{}
}

// keepRenewing renews whenever that is due, but not before a moment.
func (m *Membership) keepRenewing(ctx context.Context, notBefore time.Time) error {
	due, quiet := m.Now().Add(m.due()), time.Time{}
	var renewBy time.Time // when to renew because the authority has retired; zero: it has not
	for {
		changed := m.Source.Changed()
		switch outdated := m.outdated(); {
		case !outdated:
			renewBy = time.Time{}
		case renewBy.IsZero():
			renewBy = m.Now().Add(m.soon())
		}
		at := due
		if m.hasState(keyring.NodeExpired) {
			at = m.Now() // its key makes it active again
		}
		at = later(at, quiet)
		if !renewBy.IsZero() && renewBy.Before(at) {
			at = renewBy
		}
		left := max(0, later(at, notBefore).Sub(m.Now()))
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
			continue
		case <-m.expired: // the view may not say so: an expired node cannot follow before it has renewed
			due = m.Now()
			continue
		case <-time.After(min(left, renewLook)):
		}
		if left > renewLook {
			continue
		}
		notBefore = m.Now().Add(m.tryRenew(ctx))
		due, quiet = m.Now().Add(m.due()), m.Now().Add(renewRetry)
	}
}

func later(a, b time.Time) time.Time {
	if a.Before(b) {
		return b
	}
	return a
}

func (m *Membership) hasState(s keyring.NodeState) bool {
	v := m.Source.Load()
	if v == nil {
		return false
	}
	n := v.Keyring.Nodes[m.Identity.NodeID]
	return n != nil && n.State == s
}

// outdated reports whether the authority that issued this node's certificate has retired.
func (m *Membership) outdated() bool {
	v := m.Source.Load()
	if v == nil {
		return false
	}
	active := v.Keyring.ActiveAuthority()
	return active != nil && !active.Signed(m.Presented.Certificate().Leaf)
}

// soon is when to renew after the authority has retired. All nodes together ask about twenty times a second.
func (m *Membership) soon() time.Duration {
	spread := time.Second
	if v := m.Source.Load(); v != nil {
		spread = max(spread, time.Duration(len(v.Keyring.Nodes))*50*time.Millisecond)
	}
	return time.Duration(rand.Float64() * float64(spread)) //nolint:gosec // jitter, no secret
}

// due is when the next renewal is: at two thirds of the certificate's life, with a tenth of jitter, so that
// nodes that joined together do not ask together.
func (m *Membership) due() time.Duration {
	leaf := m.Presented.Certificate().Leaf
	life := leaf.NotAfter.Sub(leaf.NotBefore)
	at := leaf.NotBefore.Add(life * 2 / 3).Add(
		time.Duration((rand.Float64() - 0.5) * 0.2 * float64(life))) //nolint:gosec // jitter, no secret
	return max(0, at.Sub(m.Now()))
}

// tryRenew renews, and returns for how long not to ask again if that failed.
func (m *Membership) tryRenew(ctx context.Context) time.Duration {
	err := m.renew(ctx)
	if err == nil || ctx.Err() != nil {
		return 0
	}
	m.Logger.Warn("certificate not renewed", "expires", m.Presented.Certificate().Leaf.NotAfter, "error", err)
	return renewRetry + rand.N(renewRetry/4) //nolint:gosec // jitter, no secret
}

func (m *Membership) renew(ctx context.Context) error {
	csr, err := keyring.NewCSR(m.Identity.NodeKey())
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, renewRetry)
	defer cancel()
	answer, err := m.Leader.Mesh("renew the certificate").Renew(ctx, &iapmeshv1.RenewRequest{Csr: csr})
	if err != nil {
		return err
	}
	leaf, err := x509.ParseCertificate(answer.Certificate)
	if err != nil {
		return fault.New(fault.Internal, "renew the certificate: the leader's answer: %w", err)
	}
	if !leaf.NotAfter.After(m.Now()) {
		return fault.New(fault.Internal, "renew the certificate: the new one has expired at %s", leaf.NotAfter)
	}
	if err := m.Identity.Renewed(m.Presented, answer.Certificate, answer.Bundle); err != nil {
		return err
	}
	if v := m.Source.Load(); v != nil { // it may have brought other authorities before the answer came
		if err := m.Identity.FollowAuthorities(m.Presented, v.Keyring); err != nil {
			return err
		}
	}
	m.Logger.Info("certificate renewed", "expires", leaf.NotAfter)
	return nil
}
