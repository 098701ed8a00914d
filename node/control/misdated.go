package control

import (
	"context"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// correctDates backdates the records that were written while the clock was ahead, once the clock has been
// corrected. Otherwise keys would not be valid yet, and rotations and membership expirations would be delayed
// by the size of the clock error.
func (c *Controller) correctDates(ctx context.Context, _ *state.View) error {
	// Read the stored state, because the view also contains signed denials that are not committed yet.
	if now := c.Clock.Read(); !now.Retracted() || len(correctedRecords(c.Source.Followed(), now)) == 0 {
		return nil
	}
	_, err := c.Act(ctx, "correct dates", func(t *txn.Tx) error {
		t.Upkeep(action.Expiry)
		for _, e := range txn.FirstBatch(correctedRecords(c.Source.Followed(), c.Clock.Read())) {
			// Read the key, so that the commit fails if the record changes concurrently.
			if _, err := t.Get(e.Key); err != nil {
				return err
			}
			t.Put(e)
		}
		return nil
	})
	return err
}

// redating corrects the timestamps of one record.
type redating struct {
	clock.Reading
	changed bool
}

// event moves a misdated future timestamp to the current time, and shifts the deadlines derived from it by
// the same amount.
func (r *redating) event(at *time.Time, deadlines ...*time.Time) {
	if !r.Misdated(*at) {
		return
	}
	now := r.Latest.Truncate(time.Millisecond)
	for _, d := range deadlines {
		if !d.IsZero() {
			*d = now.Add(d.Sub(*at))
		}
	}
	*at, r.changed = now, true
}

// end corrects a deadline that was computed by adding the given lifetime to a possibly misdated timestamp.
func (r *redating) end(deadline *time.Time, life time.Duration) {
	began := deadline.Add(-life)
	r.event(&began, deadline)
}

// redate applies the correction function to a copy of each record, and appends the modified records to out.
func redate[T any](out []store.Entry, now clock.Reading, all map[string]*T, put func(*T) store.Entry,
	correct func(*redating, *T),
) []store.Entry {
	var record T
	var r redating
	for _, stored := range all {
		record, r = *stored, redating{Reading: now}
		correct(&r, &record)
		if r.changed {
			out = append(out, put(&record))
		}
	}
	return out
}

// correctedRecords returns corrected versions of all records that have misdated future timestamps.
func correctedRecords(v *state.View, now clock.Reading) (out []store.Entry) {
	k := v.Keyring
	out = redate(out, now, k.Keys, state.PutKey, func(r *redating, key *keyring.Key) {
		if startSetByLeader(key) {
			r.event(&key.NotBefore, &key.ExpiresAt)
		}
		r.event(&key.CreatedAt)
		r.event(&key.ApprovedAt)
		r.event(&key.RevokedAt)
		if next := k.Keys[key.Successor]; next != nil && startSetByLeader(next) {
			r.event(new(next.NotBefore), &key.GraceUntil)
		}
	})

	out = redate(out, now, k.Nodes, state.PutNode, func(r *redating, n *keyring.Node) {
		r.event(&n.EnrolledAt)
		r.event(&n.StateSince, &n.UnconfirmedUntil)
	})

	out = redate(out, now, k.Admins, state.PutAdmin, func(r *redating, a *keyring.Admin) {
		r.event(&a.CreatedAt)
		r.event(&a.RevokedAt)
		r.end(&a.ExpiresAt, keyring.AdminLife)
	})

	out = redate(out, now, k.SigningKeys, state.PutSigningKey, func(r *redating, key *keyring.SigningKey) {
		r.event(&key.AnnouncedAt)
		r.event(&key.ActiveAt)
		r.event(&key.StateSince, &key.RetireAt)
	})

	out = redate(out, now, k.Authorities, state.PutAuthority, func(r *redating, a *keyring.Authority) {
		r.event(&a.CreatedAt)
		r.event(&a.ActiveAt)
		r.event(&a.RetiredAt)
	})

	out = redate(out, now, k.Groups, state.PutRecipientGroup, func(r *redating, g *keyring.RecipientGroup) {
		r.event(&g.RotatedAt)
	})

	for _, kind := range k.Revocations {
		out = redate(out, now, kind, state.PutRevocation, func(r *redating, x *keyring.Revocation) {
			r.event(&x.At, &x.ExpiresAt)
		})
	}

	for key, at := range k.Lifted {
		if now.Misdated(at) {
			kind, value, _ := strings.Cut(key, "/")
			lifted := &keyring.Revocation{Kind: keyring.RevocationKind(kind), Value: value}
			out = append(out, state.PutLifted(lifted, "leader", now.Latest))
		}
	}

	ring, r := k.GossipRing, redating{Reading: now}
	r.event(&ring.BegunAt)
	r.event(&ring.Since)
	if r.changed {
		out = append(out, state.PutGossipRing(ring))
	}
	return append(out, correctedRequests(v, now)...)
}

// startSetByLeader reports whether a key's NotBefore came from the leader's clock rather than from an
// administrator.
func startSetByLeader(k *keyring.Key) bool {
	return k.NotBefore.Equal(k.CreatedAt) || k.ProposedBy != ""
}

// correctedRequests returns corrected versions of the misdated access requests. It skips void requests,
// because rewriting one would make it valid again.
func correctedRequests(v *state.View, now clock.Reading) (out []store.Entry) {
	void := v.VoidAccessRequests()
	for _, request := range v.AccessRequests() {
		if _, isVoid := void[request]; isVoid {
			continue
		}

		asked, answered, ends := state.Time(request.AskedAt), state.Time(request.AnsweredAt),
			state.Time(request.EndsAt)
		r := redating{Reading: now}
		if answered.IsZero() {
			r.event(&asked, &ends)
		} else {
			r.event(&asked)
			r.event(&answered, &ends)
		}

		if r.changed {
			request = proto.CloneOf(request)
			request.AskedAt, request.AnsweredAt = state.Stamp(asked), state.Stamp(answered)
			request.EndsAt = state.Stamp(ends)
			out = append(out, state.PutAccessRequest(request))
		}
	}
	return out
}
