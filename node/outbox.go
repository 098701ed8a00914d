package node

import (
	"context"
	"os"
	"path/filepath"
	"time"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/signin/outbox"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	outboxDir        = "outbox"         // kept when the node rejoins under a new identity
	drainBeforeLeave = 30 * time.Second // default timeout if the caller sets no deadline
)

// openOutbox opens the durable queue of sign-ins and sign-outs for the leader. A node has at most one.
func (l *leaderLink) openOutbox() (*outbox.Outbox, error) {
	leader := followedLeader{l.calls(), l.views.Source, l.engine.isStored}
	return outbox.Open(outbox.Config{Leader: leader, Consents: leader, Dir: l.id.Path(outboxDir),
		Sealer: l.id.Sealer, Logger: l.quiet, Registerer: l.registry, Now: l.env.Now, Clock: l.clock})
}

// followedLeader wraps leaderCalls to confirm a revocation only after it appears in this node's view.
// Otherwise, a session would work again between the removal of its outbox entry and the arrival of the
// commit.
type followedLeader struct {
	leaderCalls
	source   *state.Source
	isStored func(store.Revision) bool
}

// await waits for a view for which revoked returns true. If that view is not yet on disk, it returns
// outbox.ErrNotStored so that the outbox keeps its entry.
func (l followedLeader) await(ctx context.Context, revoked func(*state.View) bool) error {
	v, err := l.source.Wait(ctx, revoked)
	if err == nil && !l.isStored(v.Revision) {
		return outbox.ErrNotStored
	}
	return err
}

// EndSession revokes a session, and waits until this node refuses it.
func (l followedLeader) EndSession(ctx context.Context, sessionID, subject, token string) error {
	resp, err := l.link.Mesh("end a session").EndSession(ctx,
		&iapmeshv1.EndSessionRequest{SessionId: sessionID, Subject: subject, Token: token})
	if err != nil {
		return err
	}

	return l.await(ctx, func(v *state.View) bool { return !v.Revision.Before(state.RevisionOf(resp.Revision)) })
}

// EndConsent disconnects an MCP client. If the request names the consent, it waits until this node refuses
// the client.
func (l followedLeader) EndConsent(ctx context.Context, req *iapmeshv1.EndConsentRequest) error {
	if err := l.leaderCalls.EndConsent(ctx, req); err != nil || req.Id == "" {
		return err
	}

	return l.await(ctx, func(v *state.View) bool {
		return v.Keyring.Revocations[keyring.RevokeSession][req.Id] != nil
	})
}

// drainOutbox delivers the outbox of a stopped node that is about to leave the mesh. Entries that the leader
// does not accept in time are logged, and do not keep the node from leaving.
func drainOutbox(ctx context.Context, c Config, dial peer.DialConfig) error {
	dir := filepath.Join(c.DataDir, outboxDir)
	if files, _ := os.ReadDir(dir); len(files) == 0 { // only proxies and consoles have the directory
		return nil
	}

	id, err := identity.Read(ctx, c.SealedDirectory())
	if err != nil {
		return err
	}
	unlock, err := identity.LockStopped(c.DataDir)
	if err != nil {
		return err
	}
	defer unlock()

	dialer, err := id.Dialer(dial)
	if err != nil {
		return err
	}
	leader := leaderCalls{link: &leaderclient.Client{Dialer: dialer, ControlNodes: id.ControlNodes}}
	defer leader.link.Close()

	box, err := outbox.Open(outbox.Config{Leader: leader, Consents: leader, Dir: dir, Sealer: id.Sealer,
		Logger: dial.Logger, Now: dial.Clock})
	if err != nil {
		return err
	}

	timeout := drainBeforeLeave
	if deadline, ok := ctx.Deadline(); ok {
		timeout = time.Until(deadline) / 2 // keep half of the time for leaving the mesh
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	box.Drain(ctx)
	return nil
}
