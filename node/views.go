package node

import (
	"context"
	"crypto/ed25519"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/followsource"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/provision"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/migrate"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// viewSource publishes the node's views of the replicated state, and provides lookups in the latest view. It
// is created before the engine, because the engine's own connections are authenticated against the view. Load
// returns nil until the first view arrives.
type viewSource struct {
	*state.Source
	freshness *state.Freshness // the age of the engine's state
	adopted   *state.Freshness // the age of a control node's copy; see package catchup
	now       func() time.Time

	input migrate.Watcher   // set by openEngine
	apply func(*state.View) // set by connectCallbacks; runs before the node acknowledges a view
}

func newViewSource(logger *slog.Logger, now func() time.Time) *viewSource {
	s := &viewSource{now: now}
	s.Source = state.NewSource(&s.input, logger, func(v *state.View) { s.apply(v) })
	s.freshness = state.NewFreshness(s.Source, now)
	s.adopted = state.NewAdoptedFreshness(s.Source, now)
	return s
}

// servedAge returns the age of the state by which the node authorizes users, or false if the age is unknown.
// On a control node behind a cut link, that state is newer than the engine's state.
func (s *viewSource) servedAge() (time.Duration, bool) {
	age, known := s.freshness.Age()
	if known && age < time.Second {
		return age, true
	}
	if adopted, ok := s.adopted.Age(); ok && (!known || adopted < age) {
		return adopted, true
	}
	return age, known
}

// staleness returns what max_staleness does to the routes that a selector matches. It returns the zero value
// while the node receives the current state.
func (s *viewSource) staleness(selector string) resource.Staleness {
	age, known := s.servedAge()
	v := s.Load()
	if v == nil {
		return resource.Staleness{}
	}

	out := v.Config.Staleness(selector, age, known)
	if out.Stopped == 0 && age < followsource.StaleAfter {
		return resource.Staleness{}
	}
	return out
}

// timeLeft describes when the mesh's routes stop on a proxy whose state is as old as this node's state. It
// returns "" if they do not stop.
func (s *viewSource) timeLeft() string { return s.staleness("").String() }

// Snapshot returns the newest view's keyring, or nil if there is no view yet.
func (s *viewSource) Snapshot() *keyring.Snapshot {
	if v := s.Load(); v != nil {
		return v.Keyring
	}
	return nil
}

// afterFirstView delays a task until the node has a view.
func (s *viewSource) afterFirstView(run func(context.Context) error) func(context.Context) error {
	return func(ctx context.Context) error {
		if _, err := s.Wait(ctx, func(*state.View) bool { return true }); err != nil {
			return err
		}
		return run(ctx)
	}
}

// updateIdentity saves the features in use, the CA chain and the control node addresses from a view to the
// node's identity.
func (l *local) updateIdentity(v *state.View) {
	// A release that lacks a feature in use must not start on this data directory.
	if err := l.id.RaiseFormat(v.FeaturesInUse()); err != nil {
		l.quiet.Error("cannot save the list of features that the data directory requires", "error", err)
	}

	// Once the node acknowledges a new CA, peers that know only that CA must be able to verify the node.
	if err := l.id.FollowAuthorities(l.cert, v.Keyring); err != nil {
		l.logger.Error("cannot save this node's updated certificate chain", "error", err)
	}
	if err := l.id.SetControlNodes(leaderclient.ControlNodes(v.Keyring)); err != nil {
		l.logger.Error("cannot save the addresses of the control nodes", "error", err)
	}
}

func (s *viewSource) trusts(node string) bool {
	v := s.Load()
	if v == nil {
		return false
	}
	n := v.Keyring.Node(node)
	return n != nil && n.Trusted()
}

// findNode returns the record of a node in any state, or nil. A removed node learns its status this way.
func (s *viewSource) findNode(id string) *iapmeshv1.Node {
	if v := s.Load(); v != nil && v.Keyring.Node(id) != nil {
		return state.NodeProto(v.Keyring.Node(id))
	}
	return nil
}

// provisioningKey returns the public key of a provisioning key. It returns nil if the key is unknown, or if
// it requires a platform token and so is not secret.
func (s *viewSource) provisioningKey(id string) ed25519.PublicKey {
	if v := s.Load(); v != nil {
		if k := v.Keyring.Keys[id]; k != nil {
			return k.Proof()
		}
	}
	return nil
}

// locateControlNodes returns the control nodes' addresses for a joining node.
func (s *viewSource) locateControlNodes() []*iapmeshv1.ControlNode {
	if v := s.Load(); v != nil {
		return provision.ControlNodes(v, "")
	}
	return nil
}

// usesAuditStore reports whether the mesh uses the audit-store feature. It is false without a view.
func (s *viewSource) usesAuditStore() bool {
	v := s.Load()
	return v != nil && slices.Contains(v.FeaturesInUse(), feature.AuditStore)
}

// callerNode returns the ID of the node that made a gRPC call.
func callerNode(ctx context.Context) (string, error) {
	who, err := peer.FromContext(ctx)
	if err != nil {
		return "", err
	}
	if who.Node == nil {
		return "", fault.New(fault.Denied, "%s is not a node", who.Name())
	}
	return who.Node.ID, nil
}

// callerSource returns the IP address that a gRPC call comes from.
func callerSource(ctx context.Context) (netip.Addr, error) {
	who, err := peer.FromContext(ctx)
	if err != nil {
		return netip.Addr{}, err
	}
	addr, err := netip.ParseAddrPort(who.RemoteAddr.String())
	if err != nil {
		return netip.Addr{}, fault.New(fault.Internal, "the caller's address: %w", err)
	}
	return addr.Addr().Unmap(), nil
}

// nodeOf returns the node at the other end of a connection, or nil if that node is no longer trusted.
func nodeOf(c net.Conn) *keyring.Node {
	own, err := peer.Of(c)
	if err != nil {
		return nil
	}
	who, err := own.Peer()
	if err != nil {
		return nil
	}
	return who.Node
}

// callerAdmin returns the administrator who made a gRPC call, either directly or through a console.
func (s *viewSource) callerAdmin(ctx context.Context) (control.Administrator, error) {
	who, err := peer.FromContext(ctx)
	switch {
	case err != nil:
		return control.Administrator{}, err
	case who.Admin != nil:
		return control.Administrator{Name: "admin/" + who.Admin.Name, Role: who.Admin.Role}, nil
	case who.AdminSession != "":
		return s.sessionAdmin(who.AdminSession)
	case who.Node == nil || !who.Node.HasRole(keyring.RoleControl):
		return control.Administrator{}, fault.New(fault.Denied, "%s is not an administrator", who.Name())
	}

	session, err := console.SessionOfCall(ctx, s.Load(), s.now())
	if err != nil {
		return control.Administrator{}, err
	}
	return control.Administrator{Name: session.Subject, Role: session.Role, Email: session.Email,
		SessionID: session.ID}, nil
}

// sessionAdmin returns the administrator behind a short-lived profile's session. Unless the session itself is
// revoked, the result identifies the session even if there is an error, so that the administrator can still
// sign out.
func (s *viewSource) sessionAdmin(id string) (control.Administrator, error) {
	view := s.Load()
	session := view.AdminSessions()[id]
	if session == nil {
		return control.Administrator{}, fault.New(fault.Unauthenticated, "session %.64q has expired", id)
	}

	role, err := adminsession.Check(view, session, s.now())
	if err != nil && view.Keyring.Revocations[keyring.RevokeSession][id] != nil {
		return control.Administrator{}, err
	}
	return control.Administrator{Name: session.Subject, Role: role, Email: session.Email,
		SessionID: session.Id, Job: adminsession.JobOf(view.Config, session)}, err
}

// adminSessionKey returns the public key with which the holder of a short-lived profile connects to the mesh
// port. It also returns the key of a session that has ended, so that calls fail with an explanation instead
// of a TLS alert.
func (s *viewSource) adminSessionKey(id string) ed25519.PublicKey {
	view := s.Load()
	if view == nil {
		return nil
	}
	return view.AdminSessions()[id].GetPublicKey()
}
