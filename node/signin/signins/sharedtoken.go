package signins

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// sharedPrefix is the ID prefix of the record that holds a user's candidate tokens, one per line in its
	// RefreshToken field. Like all records under grantsPrefix, it is not a session and is deleted when it
	// expires.
	sharedPrefix  = grantsPrefix + "token/"
	sharedLife    = keyring.MaxSession + 2*keyring.Skew
	maxCandidates = 8

	// A token may be rejected because its replacement is still in a proxy's outbox, so the leader waits for the
	// replacement to be delivered.
	deliveryWait         = time.Second
	deliveryAfterOutage  = 20 * time.Second // measured from the start of a leader's term
	maxReplacementRounds = 4
)

// errAwaitingToken is not a providerError, because a rejected token must not extend an overdue sign-in.
var errAwaitingToken = fault.New(fault.Unavailable,
	"the user's newest refresh token may not have reached the new leader yet")

// postponedError wraps the reason why a check was postponed although the provider did not fail.
type postponedError struct{ error }

// sharedTokens checks sign-ins at a provider that keeps one refresh token per user, as Dex does: each code
// exchange replaces the token, and each refresh rotates it.
//
// Tokens reach the leader in any order, so it stores a few candidates per user and lets the provider decide.
// Sign-ins share nothing but the token. See docs/decisions/0123.
type sharedTokens struct {
	s *SignIns

	checking keyedMutex // by subject; held until the result of a check is stored
	writing  keyedMutex // by subject: held while the candidates are read and written
}

// sharesToken reports whether a sign-in handled by the given node uses its user's shared token. Private nodes
// do not sign users in, so they can neither use nor replace the token.
func sharesToken(view *state.View, in *iapmeshv1.SignIn, nodeID string) bool {
	spec, node := view.Config.Providers[knownOf(in).provider()], view.Keyring.Nodes[nodeID]
	return spec != nil && spec.Preset == resource.Dex && in.RefreshToken != "" && node != nil && !node.Private
}

// tokenOnly reports whether a message carries only the refresh token of a failed sign-in.
func tokenOnly(in *iapmeshv1.SignIn) bool {
	return in.RenewalKey == "" && in.RefreshToken != "" && !in.Administrative
}

// receive stores the token of a sign-in that a node delivers. If done is true, the sign-in itself must not
// be stored.
func (t *sharedTokens) receive(
	ctx context.Context, term store.Term, from *keyring.Node, in *iapmeshv1.SignIn,
) (done bool, err error) {
	view, origin := t.s.cfg.Views.Load(), from.ID
	if handedOver(from, in) {
		origin = in.NodeId
	}

	switch shared := sharesToken(view, in, origin); {
	case !shared && tokenOnly(in):
		return true, fault.New(fault.Invalid, "sign-in: it has no renewal key")
	case !shared:
		return false, nil
	case !t.s.tombstoneLimit.Allow("token/"+from.ID, t.s.cfg.Now()):
		return true, fault.New(fault.Exhausted, "node %s has sent too many refresh tokens", from.ID)
	}

	if err := t.add(ctx, term, in, nil); err != nil {
		return true, err
	}
	return tokenOnly(in), nil
}

// add stores a sign-in's token as a candidate, and removes the obsolete candidates.
func (t *sharedTokens) add(
	ctx context.Context, term store.Term, in *iapmeshv1.SignIn, obsolete []string,
) error {
	defer t.writing.lock(in.Identity.Subject)()

	view := t.s.cfg.Views.Load()
	id, stored, err := t.load(ctx, view, in.Identity.Subject)
	if err != nil {
		return err
	}

	tokens, size := []string{in.RefreshToken}, len(in.RefreshToken)
	for _, token := range stored {
		if token != in.RefreshToken && !slices.Contains(obsolete, token) && size+len(token) <= maxTokenSize {
			tokens, size = append(tokens, token), size+len(token)
		}
	}
	if slices.Equal(tokens, stored) {
		return nil
	}

	record, err := t.s.seal(view, &iapmeshv1.SignIn{SessionId: id, SignedInAt: state.Stamp(t.s.cfg.Now()),
		RefreshToken: strings.Join(tokens, "\n")}, sharedLife)
	if err != nil {
		return err
	}
	return t.s.cfg.Records.WriteRecords(ctx, store.Txn{Term: term, Puts: []store.Entry{record}})
}

// load returns the ID of a user's token record and its candidate tokens, most recently received first.
func (t *sharedTokens) load(
	ctx context.Context, view *state.View, subject string,
) (id string, tokens []string, err error) {
	id, err = t.s.hashedID(view, sharedPrefix, "iapmesh/shared-token/v1 "+subject)
	if err != nil {
		return "", nil, err
	}

	record, err := t.s.read(ctx, view, id)
	if fault.Is(err, fault.NotFound) {
		return id, nil, nil
	} else if err != nil {
		return "", nil, err
	}

	tokens = strings.Split(record.RefreshToken, "\n")
	return id, tokens[:min(len(tokens), maxCandidates)], nil
}

// tokenGroup holds a user's sign-ins and the tokens that may be valid for them.
type tokenGroup struct {
	signIns    []*iapmeshv1.SignIn
	candidates []string
	answerLost bool // whether a check may have rotated the token without our knowledge
}

// group loads a user's sign-ins and candidate tokens. It reads the sign-ins before the candidates, the
// reverse of the write order, so no sign-in in the result has a newer token than the candidates.
func (t *sharedTokens) group(ctx context.Context, term store.Term, subject string) (g tokenGroup, err error) {
	s, view := t.s, t.s.cfg.Views.Load()
	if current, _ := s.cfg.Leading(); current != term {
		return g, fault.New(fault.Unavailable, "the leader has changed during the check")
	}
	if err := s.ensureLoaded(ctx); err != nil {
		return g, err
	}

	ctx, cancel := context.WithTimeout(ctx, settleFor/2)
	defer cancel()

	s.mu.Lock()
	ids, checkedElsewhere := s.known.ids(subject), false
	for _, id := range ids {
		last := s.failed[id]
		g.answerLost = g.answerLost || last.answerLost
		checkedElsewhere = checkedElsewhere || errors.Is(last.err, errCheckedElsewhere) &&
			s.cfg.Now().Before(last.until)
	}
	s.mu.Unlock()
	if checkedElsewhere {
		return g, errCheckedElsewhere
	}

	for _, id := range ids {
		switch in, err := s.read(ctx, view, id); {
		case fault.Is(err, fault.NotFound):
		case err != nil:
			return g, err
		case in.Identity.Subject == subject && sharesToken(view, in, in.NodeId):
			g.signIns = append(g.signIns, in)
		}
	}

	_, g.candidates, err = t.load(ctx, view, subject)
	if len(g.signIns) > 0 { // A token issued before the Dex preset was configured is stored only in its sign-in.
		g.candidates = append(g.candidates, slices.MaxFunc(g.signIns, func(a, b *iapmeshv1.SignIn) int {
			return a.CheckedAt.AsTime().Compare(b.CheckedAt.AsTime())
		}).RefreshToken)
	}
	return g, err
}

// refresh tries the user's candidates until the provider accepts one or fails. If the provider refuses them
// all, refresh ends the user's other sign-ins and returns the refusal.
//
// If Dex refuses all candidates, the leader waits one second for a replacement. During its first 20 seconds,
// a leader postpones the decision, so that proxies can deliver the sign-ins that they handled without a
// leader.
func (t *sharedTokens) refresh(
	ctx context.Context, term store.Term, f *flight, in *iapmeshv1.SignIn,
) (Answer, error) {
	var (
		g       tokenGroup
		tried   []string
		refusal error
	)
	for range maxReplacementRounds {
		var err error
		f.inStore.Store(true)
		if g, err = t.group(ctx, term, in.Identity.Subject); err != nil {
			return Answer{}, postponedError{err}
		}
		f.inStore.Store(false)

		before := len(tried)
		for _, token := range g.candidates {
			if slices.Contains(tried, token) {
				continue
			}

			answer, err := t.s.cfg.Provider.Refresh(ctx, t.s.cfg.Views.Load(), in.Identity.Subject, token)
			if answer.RefreshToken != "" {
				// Only one token is valid, so the others are obsolete. If this fails, storeAnswer stores the token.
				f.inStore.Store(true)
				_ = t.add(ctx, term, &iapmeshv1.SignIn{Identity: in.Identity, RefreshToken: answer.RefreshToken},
					g.candidates)
			}
			if !fault.Is(err, fault.Unauthenticated) {
				return answer, err
			}
			tried, refusal = append(tried, token), err
		}

		if len(tried) == before {
			break
		}
		if err := wait.Sleep(ctx, deliveryWait); err != nil {
			return Answer{}, postponedError{err}
		}
	}

	if refusal == nil { // there was no candidate, so the sign-in has just ended
		return Answer{}, postponedError{ErrOver}
	}
	if _, since := t.s.cfg.Leading(); t.s.cfg.Now().Sub(since).Abs() < deliveryAfterOutage {
		return Answer{}, postponedError{errAwaitingToken}
	}

	f.inStore.Store(true)
	t.endOthers(ctx, term, g, in.SessionId)
	return Answer{}, refusal
}

// endOthers ends a group's sign-ins, except the one being checked. If they were left to their own checks,
// the token of a later sign-in would revive them.
func (t *sharedTokens) endOthers(ctx context.Context, term store.Term, g tokenGroup, checked string) {
	if g.answerLost {
		t.s.noteLostAnswer(checked)
	}

	for _, other := range g.signIns {
		if other.SessionId == checked {
			continue
		}

		if !g.answerLost {
			t.s.noteRefusal(ctx, term, other, t.s.cfg.Now())
		}
		if err := t.s.endSignIn(ctx, term, other); err != nil {
			t.s.cfg.Logger.Warn("cannot end a sign-in whose refresh token was refused",
				"session_id", other.SessionId, "error", err)
		}
	}
}

// wouldRevive reports whether a node is redelivering an ended sign-in that the shared token would keep alive.
func wouldRevive(view *state.View, in *iapmeshv1.SignIn, nodeID string) bool {
	return sharesToken(view, in, nodeID) &&
		offline.StatusOf(view, in.SessionId, in.CheckedAt.AsTime()) == offline.Ended
}
