package rehearsal

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/jointoken"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// IsForLaterJoins reports whether a key is meant to admit replacement nodes, meaning that it has
// --leave-after or unlimited uses. Any other key is expected to expire or be used up. k may be nil.
func IsForLaterJoins(k *keyring.Key) bool {
	return k != nil && k.Service == "" && (k.LeaveAfter > 0 || k.MaxUses == 0)
}

// Join describes how a replacement of a node would join, according to the node's current files.
type Join struct {
	NodeID string
	Roles  []keyring.Role
	Region string

	Key    string // the value of join.key; empty if absent or no longer readable
	Source string // where Key is stored, such as a file name
	// Inline indicates that Key is stored in node.yaml, which is often a copy of the template for new machines.
	Inline bool

	// Request holds the addresses, the network path and the token. It is nil if a dry run is not currently
	// possible.
	Request *enroll.Request
	// TokenFile indicates that the token comes from a file, which may be left over from the node's own join.
	TokenFile bool
	// Inputs changes whenever the settings behind Request change.
	Inputs string

	View func() *state.View
	Now  func() time.Time
}

// Plan checks the key against the view. If the key still admits nodes, the plan includes a dry run.
func (j Join) Plan() Plan {
	v := j.View()
	if j.Key == "" || v == nil || v.Keyring.Closed() != nil {
		return Plan{}
	}

	plan := j.planForKey(v)
	if plan.Problem != "" && j.Inline && j.isSuperseded(v.Keyring) {
		return Plan{}
	}
	return plan
}

// isSuperseded reports whether another key, one that requires a token, would admit a replacement node. If so,
// the template for new machines probably uses that key by now, and this node still has the old key only
// because updating a template does not change running machines.
func (j Join) isSuperseded(s *keyring.Snapshot) bool {
	now := j.Now()
	for _, key := range s.Keys {
		if key.Token == nil || !IsForLaterJoins(key) || j.refusal(*key, now) != nil {
			continue
		}
		if _, expiring := endsSoon(s, key, now); !expiring {
			return true
		}
	}
	return false
}

func (j Join) planForKey(v *state.View) Plan {
	secret, err := keyring.ParseSecret(j.Key)
	if err != nil {
		return j.unknownKey(v.Keyring, "it is not a complete provisioning key")
	}
	key := v.Keyring.Keys[secret.ID()]
	if key == nil {
		return j.unknownKey(v.Keyring, "the mesh does not know key "+secret.ID())
	}
	if !IsForLaterJoins(key) || key.Proposed() { // a rotator activates a key right after storing it
		return Plan{}
	}

	plan, now := Plan{Subject: key.ID}, j.Now()
	refusal := j.refusal(*key, now)
	if refusal != nil {
		plan.Problem = j.refusedText(refusal.Error())
	} else if end, expiring := endsSoon(v.Keyring, key, now); expiring {
		plan.Problem = fmt.Sprintf("join.key (%s) holds key %s (%s), which stops admitting nodes at %s: store "+
			"its successor there, or delete it if no more machines will join",
			j.Source, key.Name, key.ID, phrase.Time(end))
	}
	if plan.Problem != "" && leaderWarns(v.Keyring, key, now) {
		plan.Problem = ""
	}

	if refusal == nil && j.Request != nil && len(j.Request.Addresses) > 0 {
		request := *j.Request
		request.Secret = secret
		plan.Inputs = key.ID + " " + j.Inputs
		plan.Attempt = func(ctx context.Context) error { return j.dryRun(ctx, request) }
	}
	return plan
}

// unknownKey returns the plan for an invalid or unknown join.key. It warns only if the key that this node
// joined with suggests that the node will be replaced.
func (j Join) unknownKey(s *keyring.Snapshot, reason string) Plan {
	self := s.Nodes[j.NodeID]
	if self == nil || !IsForLaterJoins(s.Keys[self.BoundKey]) {
		return Plan{}
	}
	return Plan{Subject: self.BoundKey, Problem: j.refusedText(reason)}
}

func (j Join) refusedText(reason string) string {
	return fmt.Sprintf("a replacement could not join with join.key (%s): %s. Store a valid key there, or "+
		"delete it if no more machines will join", j.Source, reason)
}

// refusal applies the join rules, except those that only a control node can evaluate. It ignores max_active,
// because a replacement takes the slot of a departed node.
func (j Join) refusal(key keyring.Key, now time.Time) error {
	key.Token, key.SourceCIDRs = nil, nil
	_, err := keyring.AdmitJoin(key, keyring.JoinFacts{Now: now, Roles: j.Roles, Region: j.Region})
	return err
}

// endsSoon returns when a key stops admitting nodes, and whether it is time to warn: in the second half of a
// rotation's grace period, or in the last quarter of the key's lifetime.
func endsSoon(s *keyring.Snapshot, key *keyring.Key, now time.Time) (end time.Time, expiring bool) {
	next := s.Keys[key.Successor]
	if key.State != keyring.KeyRetiring || next == nil {
		// A key with a rotation schedule has its own warning for an overdue rotation.
		return key.ExpiresAt, !key.Scheduled() && key.ExpiresAt.Sub(now) < key.ExpiresAt.Sub(key.NotBefore)/4
	}

	rotated := slices.MaxFunc([]time.Time{next.CreatedAt, next.ApprovedAt}, time.Time.Compare)
	end = slices.MinFunc([]time.Time{key.GraceUntil, key.ExpiresAt}, time.Time.Compare)
	return end, end.Sub(now) < end.Sub(rotated)/2
}

// leaderWarns reports whether the leader already warns about a key, because nodes are bound to it.
func leaderWarns(s *keyring.Snapshot, key *keyring.Key, now time.Time) bool {
	return slices.ContainsFunc(health.JoinKeyWarnings(s, now),
		func(w *iapmeshv1.Warning) bool { return w.Subject == key.ID })
}

// dryRun checks that the join addresses are reachable, and asks a control node whether it would admit the
// replacement.
func (j Join) dryRun(ctx context.Context, r enroll.Request) error {
	err := reachAny(ctx, r)
	if err != nil {
		return fmt.Errorf("a replacement could not join, because no node of the mesh responds at the "+
			"join.addresses or entrance in node.yaml: %w", err)
	}

	if r.Token != nil {
		token, err := r.Token(ctx)
		switch {
		case err != nil && !j.TokenFile: // the error would quote the command, which may contain a secret
			return errors.New("a replacement could not join, because join.token.command fails or prints no token")
		case err != nil || j.isSpent(token):
			return nil //nolint:nilerr // a replacement gets its own token file
		}
		r.Token = func(context.Context) (string, error) { return token, nil }
	}

	_, err = r.Check(ctx, &iapmeshv1.CheckJoinBody{Roles: state.RolesProto(j.Roles), Region: j.Region}, 0)
	switch {
	// Exhausted can only mean max_active, since the view already shows whether uses remain.
	case err == nil, fault.Is(err, fault.Exhausted):
		return nil
	case fault.Is(err, fault.Unavailable), ctx.Err() != nil: // no leader, or a rate limit
		return ErrInconclusive
	}
	return fmt.Errorf("a replacement could not join, because the mesh refuses a dry run: %w", err)
}

// isSpent reports whether a token has already admitted a node, or comes from a file and has expired.
func (j Join) isSpent(token string) bool {
	digest, expires, ok := jointoken.Peek(token)
	if !ok {
		return false
	}
	return j.View().Keyring.VouchedNode(&keyring.Voucher{Digest: digest}) != nil ||
		j.TokenFile && !j.Now().Before(expires)
}

// reachAny succeeds if a node of the key's mesh responds at any of the addresses. Any node is sufficient,
// because it redirects a joining node to the control nodes.
func reachAny(ctx context.Context, r enroll.Request) error {
	pinned := r.Pinned(r.Secret.Pin())
	pinned.AnyNode = true
	results := make(chan error, len(r.Addresses))
	for _, address := range r.Addresses {
		go func() {
			conn, err := pinned.Dial(ctx, address)
			if err == nil {
				_ = conn.Close() // nothing was sent
			}
			results <- err
		}()
	}

	var failures []string
	for range r.Addresses {
		err := <-results
		if err == nil {
			return nil
		}
		failures = append(failures, err.Error())
	}

	slices.Sort(failures)
	return errors.New(strings.Join(failures, "; "))
}
