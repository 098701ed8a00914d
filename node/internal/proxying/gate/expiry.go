package gate

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	warnBefore = 5 * time.Minute
	// expiryCheckEvery is the polling interval for expiring memberships. A timer would not work, because the
	// node's clock can jump and any new view can change the expiry.
	expiryCheckEvery = time.Second
)

// Expiry describes the expiry of a temporary group membership that will end a request's access.
type Expiry struct {
	Group string // the group's name, without the prefix
	At    time.Time
	Left  time.Duration
}

// WarnOfExpiry calls warn when a membership that the request needs expires within five minutes. It warns once
// per expiry time, and so warns again after an extension. It returns when ctx is done or access ends.
func (p *Permit) WarnOfExpiry(ctx context.Context, warn func(Expiry)) {
	tick := time.NewTicker(expiryCheckEvery)
	defer tick.Stop()
	var warned time.Time
	for {
		if e, expiring := p.expiry(); expiring && !e.At.Equal(warned) {
			warned = e.At
			warn(e)
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		case <-p.ctx.Done():
			return
		}
	}
}

// expiry returns the first membership expiry within warnBefore after which the request would be denied.
func (p *Permit) expiry() (_ Expiry, expiring bool) {
	g, who := p.gate, p.Session()
	if who == nil {
		return Expiry{}, false
	}

	view, now := g.cfg.View(), g.cfg.Now()
	held := view.Memberships(&who.Identity, now)
	slices.SortFunc(held, func(a, b *iapmeshv1.AccessRequest) int {
		return state.Time(a.EndsAt).Compare(state.Time(b.EndsAt))
	})

	for i, m := range held {
		at := state.Time(m.EndsAt)
		if at.Sub(now) > warnBefore {
			break
		}
		route := g.Rematch(view, p.request)
		if route == nil {
			break
		}
		rest := held[i+1:]
		v := g.decideWith(p.current(), p.asOpened(who, now), view, route, now, rest, nil)
		if v.err != nil && !errors.Is(v.err, ErrStale) || p.member.lost(rest) {
			return Expiry{Group: m.Group, At: at, Left: at.Sub(now)}, true
		}
	}
	return Expiry{}, false
}
