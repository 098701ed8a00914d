package secrets

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/state"
)

// RotateRecipientGroup creates a new key for a recipient group's current members, and re-encrypts the group's
// secrets. The secrets keep their values unless the rotation removes a member.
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

// RotateGroupKeys rotates the recipient group keys whose scheduled rotation is due.
func (s *Service) RotateGroupKeys(ctx context.Context, v *state.View) error {
	var errs []error
	for name, a := range v.Keyring.Groups {
		if due := nextGroupKey(v, a); due.IsZero() || s.Clock.Confirmed().Before(due) {
			continue
		}
		_, err := s.RotateRecipientGroup(ctx, "leader", name)
		errs = append(errs, err) // continue with the other groups
	}
	return errors.Join(errs...)
}

// nextGroupKey returns the time of a recipient group's next scheduled rotation, or the zero time if there is
// no schedule.
func nextGroupKey(v *state.View, a *keyring.RecipientGroup) time.Time {
	_, period, _ := v.Config.Settings.SecretRotation()
	if period == 0 {
		return time.Time{}
	}
	return a.RotatedAt.Add(period)
}

// removeFormerMembers rotates a recipient group's key if any former member knows the group's secrets.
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

// maxNamedGone limits how many removed nodes a rotation's audit record names. Each node's removal also has
// its own audit record.
const maxNamedGone = 50

// rotationCause describes why a recipient group's key is rotated, and how to audit the rotation.
type rotationCause struct {
	// due reports whether the rotation is still needed. It is called with the rotation lock held, because
	// another rotation may already have done the work.
	due    func(*state.View, *keyring.RecipientGroup) bool
	record func(t *txn.Tx, version uint32, e exposure)
}

// errRestart tells rotateGroup to start over. It is never returned to callers.
var errRestart = errors.New("the new key is no longer safe, or another leader has acted meanwhile")

// lockRotations waits for any running rotation to finish, and blocks new rotations until done is called.
func (s *Service) lockRotations(ctx context.Context) (done func(), err error) {
	s.makeLock.Do(func() { s.rotating = make(chan struct{}, 1) })
	select {
	case s.rotating <- struct{}{}:
		return func() { <-s.rotating }, nil
	case <-ctx.Done():
		return nil, fault.Wrap(fault.Unavailable, context.Cause(ctx))
	}
}

// rotateGroup replaces the key of a recipient group. It wraps the new key for the members without blocking
// other changes, writes in advance the wraps that do not fit in one commit, and then switches keys in a
// single commit. Until the switch, the key exists only in memory and nothing is encrypted with it, so any
// leader can start over after a failure.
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
		if !errors.Is(err, errRestart) {
			return at, err
		}
	}
}

// rotation holds a recipient group's next key while it is being rotated.
type rotation struct {
	term    uint64
	next    keyring.RecipientGroup // with all wraps, sorted
	key     seal.GroupKey
	written int // number of wraps already written to separate records
}

// prepareRotation creates the group's next key and wraps it for the members. It returns nil if no rotation is
// due.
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

	if _, err := s.Member.RecipientGroup(a); err != nil { // fail early, before wrapping for all members
		return nil, err
	}

	r := &rotation{term: uint64(term)}
	r.next, r.key, err = seal.Rotate(*a, sealingKeys(membersOf(v.Keyring, name)), time.Time{})
	return r, err
}

// switchWraps is the maximum number of wraps left for the commit that switches keys. That commit needs the
// remaining space for secrets.
const switchWraps = 8 * wrapsPerRecord

func (s *Service) commitRotation(
	ctx context.Context, what string, r *rotation, c rotationCause,
) (revision.Revision, error) {
	for len(r.next.Wraps)-r.written > switchWraps {
		count := 0
		if _, err := s.Act(ctx, what, func(t *txn.Tx) error {
			t.Upkeep(action.OfKeys)
			if _, err := s.checkRotation(t, r); err != nil {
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
		a, err := s.checkRotation(t, r)
		if err != nil {
			return err
		}
		joined, err := wrapFor(r.key, withoutWrap(&r.next, membersOf(t.View.Keyring, a.Name)))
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

// checkRotation returns the group whose key r replaces, or errRestart if r is no longer valid. An orderly
// departure during the rotation is left for the next rotation, because otherwise departures could block it
// indefinitely.
func (s *Service) checkRotation(t *txn.Tx, r *rotation) (*keyring.RecipientGroup, error) {
	a, err := t.Group(r.next.Name)
	if err != nil {
		return nil, err
	}
	term, _ := s.Leading()
	if uint64(term) != r.term || a.Version+1 != r.next.Version ||
		exposureOf(t.View.Keyring, &r.next).worst >= distrusted {
		return nil, errRestart
	}
	return a, nil
}
