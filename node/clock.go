package node

import (
	"context"
	"fmt"
	"time"

	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	clockFile = "clock.json"
	// jumpToWarn is the smallest jump that gets a warning. Each restart of a machine is a smaller one.
	jumpToWarn = 30 * time.Minute
)

// followClock makes the clock by which this node deletes and rotates.
func (a *assembly) followClock(context.Context) error {
	// Without the file, only the certificate says what time it may be.
	known := a.env.Now()
	if leaf := a.cert.Certificate().Leaf; known.After(leaf.NotAfter) {
		known = leaf.NotAfter.Add(-keyring.NodeCertLife)
	}
	path := a.id.Path(clockFile)
	a.clock = clock.New(a.env.Now)
	if err := a.clock.Load(path, known); err != nil {
		a.logger.Warn("the time at which this node last ran is unknown", "error", err)
	}
	a.base = append(a.base, part{"clock", func(ctx context.Context) error {
		a.clock.Run(ctx, path, func(err error) { a.quiet.Warn("could not save the time", "error", err) })
		return nil
	}})
	return nil
}

// clockWarnings has one while this node holds back work that the mesh depends on.
func (a *assembly) clockWarnings() []*iapmeshv1.Warning {
	r := a.clock.Read()
	if r.Jump().Abs() < jumpToWarn || !a.actsByTime() {
		return nil
	}
	until := phrase.Time(r.Now.Add(r.Left))
	text := fmt.Sprintf("the clock has jumped forward from %s to %s, or the node was not running in between. "+
		"Deletions and rotations that became due are postponed until %s on that clock. If the clock is correct, "+
		"no action is needed",
		phrase.Time(r.Confirmed), phrase.Time(r.Now), until)
	if r.Jump() < 0 {
		text = fmt.Sprintf("the clock has jumped back from %s to %s, which delays deletions and rotations. The "+
			"node does not trust the new time until %s on that clock. If the clock is correct, no action is needed",
			phrase.Time(r.Latest), phrase.Time(r.Now), until)
	}
	return []*iapmeshv1.Warning{
		{Kind: iapmeshv1.WarningKind_WARNING_KIND_CLOCK_STEP, Subject: a.id.NodeID, Text: text},
	}
}

// actsByTime reports whether this node deletes or rotates more than its own session key.
func (a *assembly) actsByTime() bool {
	if a.control != nil {
		if term, _ := a.control.Leading(); term != 0 {
			return true
		}
	}
	return a.config.Audit.Keep != 0 || len(a.config.Rotate) > 0
}

// certificateTrouble says that commands refuse the certificate of this control node. Other nodes know it by
// its key, so a proxy still serves where nobody leads: there all certificates end, and none can be renewed.
func (a *assembly) certificateTrouble() (trouble string, serves bool) {
	leaf, now := a.cert.Certificate().Leaf, a.env.Now()
	if a.control == nil || !now.Before(leaf.NotBefore) && !now.After(leaf.NotAfter) {
		return "", true
	}
	return fmt.Sprintf("this control node's certificate is valid from %s to %s, but its clock reads %s: the "+
			"CLI cannot use this node until the leader renews the certificate", phrase.Time(leaf.NotBefore),
			phrase.Time(leaf.NotAfter), phrase.Time(now)),
		a.config.HasRole(keyring.RoleProxy) && time.Since(a.membership.LastAnswer()) > keyring.LiveWithin
}
