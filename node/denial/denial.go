// Package denial manages denials: revocations that administrators sign while no leader is reachable. A node
// enforces a denial immediately, forwards it by gossip, persists it across restarts, and submits it to the
// leader once one is available. The node drops a denial when the mesh has committed it or no longer accepts
// it.
package denial

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/iapmesh/iapmesh/cluster/callsource"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Per-node limits. They ensure that all denials held by a node fit in one gossip state exchange.
const (
	maxHeld     = 200
	maxPerAdmin = 100
	perSecond   = 5 // denials per second from one administrator
	burst       = 50
)

// These intervals control when a node submits a denial to the leader. A node that received the denial by
// gossip waits, so that the node that the administrator contacted can try first.
const (
	pollInterval = time.Second
	retryAfter   = 5 * time.Second // after the leader accepted the denial or was unreachable
	afterRefusal = time.Minute     // after the leader refused the denial
	gossipDelay  = 3 * time.Second // after the denial arrived by gossip
	// maxViewAge is the view age above which the node assumes that there is no leader.
	maxViewAge = 10 * time.Second
)

// Config holds the dependencies of Denials. All fields except Clock and IsStored are required.
type Config struct {
	Identity   *identity.Identity
	Leader     *leaderclient.Client
	Source     *state.Source
	Freshness  *state.Freshness // tracks the age of Source's views
	Logger     *slog.Logger
	Registerer prometheus.Registerer
	Now        func() time.Time
	Clock      *clock.Clock // Clock reports how far Now can be trusted. If nil, a new Clock is created.

	// IsStored reports whether a view has been persisted and so survives a restart. No denial is dropped until
	// then. If nil, every view is treated as persisted.
	IsStored func(*state.View) bool
}

// Denials is the set of uncommitted denials that a node enforces.
type Denials struct {
	Config
	taken *prometheus.CounterVec

	mu    sync.Mutex
	held  []*held                   // in the order of arrival; guarded by mu
	rates ratelimit.Buckets[string] // rate limits by administrator
}

type held struct {
	*keyring.SignedDenial
	raw    []byte
	next   time.Time  // when to next submit the denial to the leader
	source netip.Addr // the administrator's address; zero if the denial arrived only by gossip
}

// Open loads the denials that the node held when it last stopped. It must be called before Source runs.
func Open(c Config) (*Denials, error) {
	c.Clock = clock.Or(c.Clock, c.Now)
	d := &Denials{Config: c,
		taken: promauto.With(c.Registerer).NewCounterVec(prometheus.CounterOpts{
			Name: "iapmesh_denials_total",
			Help: "Signed denials received, by outcome: taken, repeated, settled, expired, forged, refused, " +
				"malformed, exhausted.",
		}, []string{"result"}),
	}
	// Create the series at zero, so that an alert sees the first forged denial as an increase.
	d.taken.WithLabelValues("forged")
	promauto.With(c.Registerer).NewGaugeFunc(prometheus.GaugeOpts{
		Name: "iapmesh_denials_held",
		Help: "Signed denials that this node enforces and the mesh has not committed yet.",
	}, func() float64 { return float64(len(d.Messages())) })

	stored, err := ReadFile(c.Identity)
	if err != nil {
		return nil, err
	}
	if len(stored) > 0 {
		d.restore(stored)
	}
	return d, nil
}

// restore enforces the denials that replace wrote.
func (d *Denials) restore(stored []Stored) {
	d.mu.Lock()
	defer d.mu.Unlock()

	for _, e := range stored {
		d.held = append(d.held, &held{SignedDenial: e.SignedDenial, raw: e.Raw})
	}

	d.loadSources()
	d.Source.Deny(d.all())
}

// all returns the denials that the node holds. The caller must hold mu.
func (d *Denials) all() []*keyring.SignedDenial {
	out := make([]*keyring.SignedDenial, 0, len(d.held))
	for _, h := range d.held {
		out = append(out, h.SignedDenial)
	}
	return out
}

// replace persists a new set of denials, and then applies them to the view. The caller must hold mu.
func (d *Denials) replace(held []*held) error {
	var raw [][]byte
	for _, h := range held {
		raw = append(raw, h.raw)
	}
	if err := WriteFile(d.Identity, raw); err != nil {
		return err
	}

	d.held = held
	d.Source.Deny(d.all())
	d.saveSources()
	return nil
}

// errRepeated indicates that the node already holds the denial.
var errRepeated = errors.New("this node already enforces the denial")

// accept validates a denial against this node's view, starts enforcing it, and counts the outcome in a
// metric. The denial is submitted to the leader at time next.
func (d *Denials) accept(raw []byte, source netip.Addr, next time.Time) error {
	err := d.tryAccept(raw, source, next)
	result := "taken"

	switch kind := fault.KindOf(err); {
	case err == nil:
	case errors.Is(err, errRepeated):
		result = "repeated"
	case errors.Is(err, keyring.ErrSettled), errors.Is(err, keyring.ErrLifted):
		result = "settled"
	case errors.Is(err, keyring.ErrTooOld):
		result = "expired"
	case kind == fault.Invalid:
		result = "malformed"
	case kind == fault.Unauthenticated:
		result = "forged"
	case kind == fault.Exhausted:
		result = "exhausted"
	default:
		result = "refused"
	}

	d.taken.WithLabelValues(result).Inc()
	return err
}

func (d *Denials) tryAccept(raw []byte, source netip.Addr, next time.Time) error {
	one, err := state.ParseDenial(raw)
	if err != nil {
		return err
	}

	followed, view := d.Source.Followed(), d.Source.Load()
	if followed == nil || view == nil {
		return fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	ofAdmin := 0
	for _, h := range d.held {
		// The denial arrived by gossip first.
		if bytes.Equal(h.raw, raw) && source.IsValid() && !h.source.IsValid() {
			h.source = source
			d.saveSources()
		}

		// A second denial from the same administrator is redundant. A denial from another administrator is not,
		// because it stays valid even if the first administrator is revoked.
		if bytes.Equal(h.raw, raw) || h.By == one.By && h.Kind == one.Kind && h.Value == one.Value &&
			(h.Block || !one.Block) && h.Addresses.Include(one.Addresses.List()...) &&
			(one.AccountOnly || !h.AccountOnly) {
			return errRepeated
		}
		if h.By == one.By {
			ofAdmin++
		}
	}

	if err := followed.Keyring.CheckDenial(one, d.Now()); err != nil {
		return err
	}
	// An uncommitted denial may have revoked the signer.
	if by := view.Keyring.Admins[one.By]; by == nil || !by.RevokedAt.IsZero() {
		return fault.New(fault.Denied, "denial: its signer, administrator %s, is revoked", one.By)
	}

	if len(d.held) >= maxHeld || ofAdmin >= maxPerAdmin {
		return fault.New(fault.Exhausted,
			"this node holds %d signed denials, %d from this administrator, and cannot accept more until the mesh "+
				"has committed them",
			len(d.held), ofAdmin)
	}

	// Rate limit only after verifying the signature, which keeps the number of buckets small.
	if !d.rates.Of(one.By, perSecond, burst).Allow() {
		return fault.New(fault.Exhausted, "administrator %s is signing too many denials: wait "+
			"a few seconds", one.By)
	}

	raw = bytes.Clone(raw)
	if one, err = state.ParseDenial(raw); err != nil { // reparse, because the result aliases its input
		return err
	}
	if err := d.replace(append(slices.Clone(d.held),
		&held{SignedDenial: one, raw: raw, next: next, source: source})); err != nil {
		return err
	}

	d.Logger.Warn("enforcing a denial signed by an administrator until the mesh commits it", "kind", one.Kind,
		"value", one.Value, "block", one.Block, "by", one.By, "signed_at", one.At)
	return nil
}

// Add accepts a denial from an administrator. source is the administrator's address, for the audit record.
func (d *Denials) Add(raw []byte, source netip.Addr) error {
	err := d.accept(raw, source, time.Time{})
	if errors.Is(err, errRepeated) || errors.Is(err, keyring.ErrSettled) {
		return nil
	}
	return err
}

// Receive handles a gossip message. It reports whether the message is a valid denial that is new to this
// node.
func (d *Denials) Receive(raw []byte) bool {
	return d.accept(raw, netip.Addr{}, delayedAttempt()) == nil
}

// delayedAttempt returns a jittered time at which to submit a denial that another node should commit first.
func delayedAttempt() time.Time {
	return time.Now().Add(gossipDelay + rand.N(gossipDelay)) //nolint:gosec // spreads load
}

// postponeGossiped delays the denials whose source address is unknown, so that a node that knows the address
// commits them first once a leader is available.
func (d *Denials) postponeGossiped() {
	d.mu.Lock()
	defer d.mu.Unlock()

	for _, h := range d.held {
		if !h.source.IsValid() {
			h.next = delayedAttempt()
		}
	}
}

// Messages returns the denials that the node holds, encoded as gossip messages.
func (d *Denials) Messages() [][]byte {
	d.mu.Lock()
	defer d.mu.Unlock()
	out := make([][]byte, 0, len(d.held))
	for _, h := range d.held {
		out = append(out, h.raw)
	}
	return out
}

// Run drops the denials that the mesh has committed and submits the rest to the leader, until ctx is
// canceled.
func (d *Denials) Run(ctx context.Context) error {
	tick := time.NewTicker(pollInterval)
	defer tick.Stop()
	for {
		changed := d.Source.Changed()
		d.drop()
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		case <-tick.C:
			d.submitDue(ctx)
		}
	}
}

// fresh reports whether this node's view is known to be less than maxViewAge old.
func (d *Denials) fresh() bool {
	age, known := d.Freshness.Age()
	return known && age < maxViewAge
}

// drop removes the denials that the mesh has committed, whose signer it has revoked, or that have expired. A
// non-blocking denial of sessions expires even without contact with the mesh, because the sessions have
// expired by then. Other denials expire only while the node is in contact with the mesh, because a partition
// can outlast a denial's lifetime.
func (d *Denials) drop() {
	v := d.Source.Followed()
	d.mu.Lock()
	defer d.mu.Unlock()
	if v == nil || len(d.held) == 0 || d.IsStored != nil && !d.IsStored(v) {
		return
	}

	open, fresh := v.Keyring.OpenDenials(d.all()), d.fresh()
	left := slices.DeleteFunc(slices.Clone(d.held), func(h *held) bool {
		expired := d.Clock.Confirmed().Sub(h.At) > h.Life()
		return !slices.Contains(open, h.SignedDenial) || expired && (fresh || h.Life() < keyring.DenialLife)
	})
	if len(left) == len(d.held) {
		return
	}

	for _, h := range d.held {
		if slices.Contains(left, h) {
			continue
		}
		// A recovery commits the denial in a new epoch, in which CheckDenial rejects it.
		if v.Keyring.Refuses(&h.Denial) {
			d.Logger.Info("the mesh has committed a signed revocation", "kind", h.Kind, "value", h.Value, "revision",
				v.Revision.String())
			continue
		}
		d.Logger.Warn("a signed denial expired before it was committed", "kind", h.Kind, "value", h.Value, "by",
			h.By, "reason", v.Keyring.CheckDenial(h.SignedDenial, d.Now()))
	}

	if err := d.replace(left); err != nil {
		d.Logger.Error("cannot save the pending signed revocations to disk", "error", err)
	}
}

func (d *Denials) commit(ctx context.Context, denial []byte) error {
	_, err := d.Leader.Mesh("commit a denial").CommitDenial(ctx, &iapmeshv1.CommitDenialRequest{Denial: denial})
	return err
}

// submitDue sends the leader each denial whose next attempt is due.
func (d *Denials) submitDue(ctx context.Context) {
	if !d.fresh() {
		d.postponeGossiped()
		return
	}

	d.mu.Lock()
	held := slices.Clone(d.held)
	d.mu.Unlock()

	for _, h := range held {
		d.mu.Lock()
		due, source := !time.Now().Before(h.next), h.source
		d.mu.Unlock()
		if !due {
			continue
		}

		attempt, cancel := context.WithTimeout(ctx, retryAfter)
		err := d.commit(callsource.Forward(attempt, source), h.raw)
		cancel()

		pause := retryAfter
		if err != nil && !fault.Is(err, fault.Unavailable) {
			pause = afterRefusal
			d.Logger.Warn("the leader refused to commit a signed denial; it stays in force until it expires",
				"kind", h.Kind,
				"value", h.Value, "error", err)
		}

		d.mu.Lock()
		h.next = time.Now().Add(pause)
		d.mu.Unlock()
		if err != nil && fault.Is(err, fault.Unavailable) {
			return // the remaining denials would fail too
		}
	}
}
