package secrets

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/internal/receipt"
	"github.com/iapmesh/iapmesh/node/state"
)

// RotateRecipientGroup gives a recipient group a new key for the members that it should have, and encrypts
// its secrets again. What they hold stays, unless a node is removed by that.
func (s *Service) RotateRecipientGroup(ctx context.Context, by, name string) (revision.Revision, error) {
	if at, done := receipt.Earlier(ctx, nil); done {
		return at, nil
	}

	return s.rotateGroup(ctx, name, rotationCause{
		due: func(*state.View, *keyring.RecipientGroup) bool { return true },
		record: func(t *txn.Tx, version uint32, _ exposure) {
			t.Record(action.RotateGroup, by,
				map[string]string{"group": name, "version": strconv.FormatUint(uint64(version), 10)})
			receipt.Checkpoint(ctx)
		},
	})
}

// RotateGroupKeys rotates the keys of recipient groups by schedule.
func (s *Service) RotateGroupKeys(ctx context.Context, v *state.View) error {
	var errs []error
	for name, a := range v.Keyring.Groups {
		if due := nextGroupKey(v, a); due.IsZero() || s.Clock.Confirmed().Before(due) {
			continue
		}
		_, err := s.RotateRecipientGroup(ctx, "leader", name)
		errs = append(errs, err) // one that fails does not stop the others
	}
	return errors.Join(errs...)
}

// nextGroupKey is when a recipient group gets its next key by schedule; zero if there is no schedule.
func nextGroupKey(v *state.View, a *keyring.RecipientGroup) time.Time {
	_, period, _ := v.Config.Settings.SecretRotation()
	if period == 0 {
		return time.Time{}
	}
	return a.RotatedAt.Add(period)
}

// removeFormerMembers gives a recipient group a new key if others than its members know its secrets.
func (s *Service) removeFormerMembers(ctx context.Context, name string) error {
	_, err := s.rotateGroup(ctx, name, rotationCause{
		due: func(v *state.View, a *keyring.RecipientGroup) bool { return !exposureOf(v.Keyring, a).none() },
		record: func(t *txn.Tx, _ uint32, e exposure) {
			detail := map[string]string{"group": name, "grace": txn.YesNo(!e.urgent()),
				"gone": strings.Join(e.gone[:min(len(e.gone), maxNamedGone)], ",")}
			if len(e.gone) > maxNamedGone {
				detail["count"] = strconv.Itoa(len(e.gone))
			}
			t.Record(action.RemoveGroupMembers, "leader", detail)
		},
	})
	return err
}

// maxNamedGone bounds the nodes that the audit record of a rotation names. Each has a record of its own end.
const maxNamedGone = 50

// rotationCause is why a recipient group gets a new key.
type rotationCause struct {
	// due is asked once no other rotation runs: that one may have done the work.
	due    func(*state.View, *keyring.RecipientGroup) bool
	record func(t *txn.Tx, version uint32, e exposure)
}

// errBeginAgain never leaves rotateGroup.
var errBeginAgain = errors.New("the new key is no longer safe, or another leader has acted meanwhile")

// lockRotations waits until no rotation runs, and lets none begin until done is called.
func (s *Service) lockRotations(ctx context.Context) (done func(), err error) {
	s.makeLock.Do(func() { s.rotating = make(chan struct{}, 1) })
	select {
	case s.rotating <- struct{}{}:
		return func() { <-s.rotating }, nil
	case <-ctx.Done():
		return nil, fault.Wrap(fault.Unavailable, context.Cause(ctx))
	}
}

// rotateGroup replaces the key of a recipient group. It encrypts the new key for the members while other
// changes go on, writes ahead what one commit cannot hold, and then switches in one commit. Until then the
// key is only in memory, and nothing is encrypted with it: after a failure, any leader begins again.
func (s *Service) rotateGroup(ctx context.Context, name string, c rotationCause) (revision.Revision, error) {
	what := "rotate the key of recipient group " + name
	done, err := s.lockRotations(ctx)
	if err != nil {
		return revision.Revision{}, fmt.Errorf("%s: %w", what, err)
	}
	defer done()
	for {
		r, err := s.prepareRotation(ctx, name, c)
		if err != nil {
			return revision.Revision{}, fmt.Errorf("%s: %w", what, err)
		}
		if r == nil {
			return revision.Revision{}, nil
		}
		at, err := s.commitRotation(ctx, what, r, c)
		if !errors.Is(err, errBeginAgain) {
			return at, err
		}
	}
}

// rotation is the next key of a recipient group.
type rotation struct {
	term    uint64
	next    keyring.RecipientGroup // with all wraps, sorted
	key     seal.GroupKey
	apart   bool
	written int // of the wraps, in records of their own
}

// prepareRotation returns nil if no rotation is due.
func (s *Service) prepareRotation(ctx context.Context, name string, c rotationCause) (*rotation, error) {
	term, _ := s.Leading()
	abandoned := func(v *state.View, p state.WrapPath) bool {
		return p.Group == name && p.Version > v.Keyring.Groups[name].Version
	}
	for all := false; !all; {
		var err error
		if all, err = s.deleteWraps(ctx, abandoned); err != nil {
			return nil, err
		}
	}
	v, err := s.View()
	if err != nil {
		return nil, err
	}
	a := v.Keyring.Groups[name]
	if a == nil {
		return nil, fault.New(fault.NotFound, "no recipient group %s", name)
	}
	if !c.due(v, a) {
		return nil, nil
	}
	if _, err := s.Member.RecipientGroup(a); err != nil { // else each attempt would encrypt for all members
		return nil, err
	}
	r := &rotation{term: uint64(term), apart: wrapsApart(v)}
	r.next, r.key, err = seal.Rotate(*a, sealingKeys(membersOf(v.Keyring, name)), time.Time{})
	return r, err
}

// switchWraps is how many wraps the commit that switches takes along. It needs its room for secrets.
const switchWraps = 8 * wrapsPerRecord

func (s *Service) commitRotation(
	ctx context.Context, what string, r *rotation, c rotationCause,
) (revision.Revision, error) {
	for r.apart && len(r.next.Wraps)-r.written > switchWraps {
		count := 0
		if _, err := s.Act(ctx, what, func(t *txn.Tx) error {
			t.Upkeep(action.OfKeys)
			if _, err := s.groupBefore(t, r); err != nil {
				return err
			}
			count = putWrapsThatFit(t, &r.next, r.next.Wraps[r.written:])
			return nil
		}); err != nil {
			return revision.Revision{}, err
		}
		r.written += count
	}
	return s.Act(ctx, what, func(t *txn.Tx) error {
		a, err := s.groupBefore(t, r)
		if err != nil {
			return err
		}
		joined, err := wrapFor(r.key, lacking(&r.next, membersOf(t.View.Keyring, a.Name)))
		if err != nil {
			return err
		}
		e := exposureOf(t.View.Keyring, a)
		c.record(t, r.next.Version, e)
		next := &keyring.RecipientGroup{Name: a.Name, Version: r.next.Version, RotatedAt: later(t.Now, e.revokedAt)}
		putWraps(t, next, slices.Concat(r.next.Wraps[r.written:], joined))
		return s.switchKey(t, keySwitch{from: a, to: next, key: r.key, exposure: e})
	})
}

// groupBefore reads the group whose key a rotation replaces, if the rotation may go on. A node that has left
// in order meanwhile does not stop it, or departures could do so for ever: it waits for the next one.
func (s *Service) groupBefore(t *txn.Tx, r *rotation) (*keyring.RecipientGroup, error) {
	a, err := t.Group(r.next.Name)
	if err != nil {
		return nil, err
	}
	term, _ := s.Leading()
	if uint64(term) != r.term || a.Version+1 != r.next.Version || r.apart != wrapsApart(t.View) ||
		exposureOf(t.View.Keyring, &r.next).worst >= distrusted {
		return nil, errBeginAgain
	}
	return a, nil
}
