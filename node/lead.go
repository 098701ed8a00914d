package node

import (
	"context"
	"crypto/ed25519"
	"net/http"
	"net/netip"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/node/acme"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/provision"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/internal/devicecrl"
	"github.com/iapmesh/iapmesh/node/internal/grants"
	"github.com/iapmesh/iapmesh/node/internal/idpclient"
	"github.com/iapmesh/iapmesh/node/internal/webhook"
	"github.com/iapmesh/iapmesh/node/login"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/service"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/node/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// lead makes what a control node does while it leads; on other nodes there is nothing to make.
func (a *assembly) lead(context.Context) error {
	if a.store == nil {
		return nil
	}
	c := control.Config{
		Config: txn.Config{NodeID: a.id.NodeID, Store: a.migratingStore(), Source: a.source, AuditLog: a.auditLog,
			Logger: a.logger, Now: a.env.Now, Clock: a.clock, Leader: a.store.Leader},
		Started: a.started, Secrets: a.member, Epochs: a.store, Session: a.endedSession, Registerer: a.registry,
		PromoteAfter: time.Duration(a.config.Control.PromoteAfter), Address: a.addresses.Mesh,
	}
	refresher := login.NewRefresher(a.member, a.logger, a.env.Now)
	c.CheckProvider = func(ctx context.Context, p *resource.IdentityProvider, hosts []string) []string {
		return refresher.Check(ctx, a.source.Load(), p, hosts)
	}
	c.CheckService, c.CheckCopies = service.Check, a.checkCopies
	if a.raft != nil {
		c.Voters = members{a.raft}
	} else {
		c.Engine = a.etcdStatus
	}
	a.control = control.New(c)
	a.signIns = signins.New(signins.Config{
		Records: a.store, Leading: a.control.Leading, Views: a.source, Secrets: a.member,
		Provider: refresher, HandOver: announcer{a.link, a.membership.Duplicate}.KeepSignIn,
		Revoke: a.control.Provision.Revoke, Record: a.recordGroups, AdvanceRevision: a.recordProviderReport,
		Logger: a.logger, Registerer: a.registry, Now: a.env.Now, Clock: a.clock, CommitCutoff: a.commitCutoff,
	})
	a.control.KnownUsers = a.signIns.KnownUsers
	a.control.Provision.RelatedUsers = a.signIns.RelatedUsers
	a.control.Provision.SignedInOn = a.signIns.SignedInOn
	a.providers = http.NewServeMux()
	reports := login.NewReports(login.ReportsConfig{Refresher: refresher, Views: a.source, SignIns: a.signIns,
		EndLateSignIns: a.signIns.EndLateSignIns,
		Logger:         a.logger, Registerer: a.registry, Now: a.env.Now, Leading: func() bool {
			term, _ := a.control.Leading()
			return term != 0
		}})
	reports.Handle(a.providers)
	certificates := acme.New(acme.Config{Leading: a.control.Leading, Views: a.source, Opener: a.member,
		Writer: a.control.Secrets, DNS: a.config.Control.DNSChallenge, Logger: a.logger,
		Record: func(context.Context, string) {}}) // the commit that stores a certificate has its record
	client, err := fetch.NewClient("", 0)
	if err != nil {
		return err
	}
	a.webhooks = webhook.New(webhook.Config{Writer: a.control.Writer, Secrets: a.member, Client: client})
	revocationLists := devicecrl.New(devicecrl.Config{Writer: a.control.Writer, Client: client,
		Samples: &a.deviceSamples})
	a.control.DeviceCertificate = func(der []byte) { a.deviceSamples.Add(a.source.Load(), der, a.env.Now()) }
	a.requests = grants.New(grants.Config{Writer: a.control.Writer, Caller: callerNode, Latest: a.signIns.Latest,
		Identify: session.NewVerifier(session.Config{Now: a.env.Now, CacheSize: 64}).Identify})
	watch := &idpclient.Watch{Views: a.source, Every: a.env.ProbeEvery, Leading: func() bool {
		term, _ := a.control.Leading()
		return term != 0 && !a.env.PassiveProbes
	}}
	monitor, lead := a.monitorReachability()
	a.control.Tracker.Providers = func() []*iapmeshv1.Warning {
		return slices.Concat(watch.Warnings(), a.signIns.Warnings(), certificates.Warnings(), monitor.Warnings(),
			grants.Warnings(a.source.Load()), a.webhooks.Warnings(a.source.Load()),
			a.control.Restores.RefusalWarnings(a.source.Load()), revocationLists.Warnings(a.source.Load()))
	}
	a.base = append(a.base, part{"certificates by ACME", certificates.Run}, part{"leader", lead},
		part{"reachability of control nodes", monitor.Run},
		part{"kept sign-ins", a.signIns.Run}, part{"access requests", a.requests.Run},
		part{"reports of identity providers", reports.Run}, part{"webhooks", a.webhooks.Run},
		part{"probes of identity providers", watch.Run}, part{"revocation lists of devices", revocationLists.Run})
	return nil
}

// recordProviderReport commits the audit record of a provider's report about a user who has no known session.
func (a *assembly) recordProviderReport(ctx context.Context, by string) error {
	_, err := a.control.Writer.ActConcurrently(ctx, "end late sign-ins", func(t *txn.Tx) error {
		t.Certain = true
		t.Record(action.EndLateSignIns, by, nil)
		return nil
	})
	return err
}

// etcdStatus asks each endpoint of etcd that this node knows.
func (a *assembly) etcdStatus(ctx context.Context) *iapmeshv1.EngineStatus {
	out := &iapmeshv1.EngineStatus{Name: "etcd"}
	problems := a.etcd.Problems(ctx)
	for _, endpoint := range a.config.Store.Endpoints {
		out.Members++
		if err := problems[endpoint]; err != nil {
			out.Problems = append(out.Problems, endpoint+" is not responding: "+err.Error())
		} else {
			out.Answering++
		}
	}
	if err := a.etcd.Uncompacted(); err != nil {
		out.Problems = append(out.Problems, err.Error())
	}
	return out
}

// endedSession reads the token of a session that its user ends.
func (a *assembly) endedSession(v *state.View, token string) (id, subject string, err error) {
	s, err := session.Signed(v, token, a.env.Now())
	if err != nil {
		return "", "", err
	}
	return s.ID, s.Identity.Subject, nil
}

// announceRestored is what this control node says of the last restore to nodes that do not know of it.
func (a *assembly) announceRestored() (*iapmeshv1.AnnounceRestoreResponse, error) {
	v := a.source.Load()
	if v == nil {
		return nil, fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}
	r := v.Keyring.Restoration
	if r == nil {
		return nil, fault.New(fault.NotFound, "this mesh was never restored")
	}
	full := state.RestorationProto(r)
	return &iapmeshv1.AnnounceRestoreResponse{
		Statement: full.Statement, Signature: r.Signature, By: r.By, Phase: full.Phase, Founding: full.Founding,
		ControlNode: &iapmeshv1.ControlNode{NodeId: a.id.NodeID, Region: a.config.Region,
			Address: a.addresses.Mesh},
	}, nil
}

// findNode is a node's record, whatever its status: a control node tells a node what became of it.
func (a *assembly) findNode(id string) *iapmeshv1.Node {
	if v := a.source.Load(); v != nil && v.Keyring.Node(id) != nil {
		return state.NodeProto(v.Keyring.Node(id))
	}
	return nil
}

// outdated says why a node that findNode has found must not serve with these features; empty if it may, or if
// its record says so already.
func (a *assembly) outdated(id string, features []string) string {
	v := a.source.Load()
	n := v.Keyring.Nodes[id]
	if err := provision.CheckNodeFeatures(v, features); err != nil && n != nil && n.Trusted() {
		return provision.OutdatedReason(err)
	}
	return ""
}

// callerNode says which node calls, by its certificate and the record of now.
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

// callerSource says from where a call comes.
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

// announcer publishes this node's next session key at the leader.
type announcer struct {
	link   *leaderclient.Client
	second func() error // that another process runs as this node
}

var _ session.Announcer = announcer{}

// AnnounceSigningKey implements session.Announcer.
func (n announcer) AnnounceSigningKey(
	ctx context.Context, kid string, pub ed25519.PublicKey, proof []byte,
) (at revision.Revision, err error) {
	if err := n.second(); err != nil { // the other process could not sign with this key
		return at, fault.New(fault.Unavailable, "announce a session key: %w", err)
	}
	resp, err := n.link.Mesh("announce a session key").AnnounceSigningKey(ctx,
		&iapmeshv1.AnnounceSigningKeyRequest{Kid: kid, PublicKey: pub, Proof: proof})
	return state.RevisionOf(resp.GetRevision()), err
}

// EndSession revokes a session at its user's sign-out. The token is the session's own, if the browser still
// has it.
func (n announcer) EndSession(ctx context.Context, sessionID, subject, token string) error {
	_, err := n.link.Mesh("end a session").EndSession(ctx,
		&iapmeshv1.EndSessionRequest{SessionId: sessionID, Subject: subject, Token: token})
	return err
}

// KeepSignIn has the leader keep a sign-in.
func (n announcer) KeepSignIn(ctx context.Context, in *iapmeshv1.SignIn) error {
	_, err := n.link.Mesh("keep a sign-in").KeepSignIn(ctx, &iapmeshv1.KeepSignInRequest{SignIn: in})
	return err
}

// ServeProvider has the leader answer an identity provider.
func (n announcer) ServeProvider(
	ctx context.Context, req *iapmeshv1.ServeProviderRequest,
) (*iapmeshv1.ServeProviderResponse, error) {
	return n.link.Mesh("answer an identity provider").ServeProvider(ctx, req)
}

// RenewSession asks the leader whether a sign-in still holds.
func (n announcer) RenewSession(
	ctx context.Context, sessionID, host, secret string,
) (*iapmeshv1.RenewSessionResponse, error) {
	return n.link.Mesh("renew a session").RenewSession(ctx,
		&iapmeshv1.RenewSessionRequest{SessionId: sessionID, Secret: secret, Host: host, KnowsOpenOnly: true})
}

// RenewOpen asks the leader whether the sign-in of an open call still holds.
func (n announcer) RenewOpen(
	ctx context.Context, sessionID, host string,
) (*iapmeshv1.RenewSessionResponse, error) {
	return n.link.Mesh("renew the session of a call").RenewSession(ctx,
		&iapmeshv1.RenewSessionRequest{SessionId: sessionID, Host: host, ForOpenCall: true})
}

// ListConsents asks the leader for the MCP clients of a user.
func (n announcer) ListConsents(
	ctx context.Context, req *iapmeshv1.ListConsentsRequest,
) (resp *iapmeshv1.ListConsentsResponse, err error) {
	err = n.link.CallConn(ctx, func(ctx context.Context, to grpc.ClientConnInterface,
		o ...grpc.CallOption) error {
		resp, err = iapmeshv1.NewConsentServiceClient(to).ListConsents(ctx, req, o...)
		return err
	})
	return resp, err
}

// EndConsent has the leader disconnect an MCP client.
func (n announcer) EndConsent(ctx context.Context, req *iapmeshv1.EndConsentRequest) error {
	return n.link.CallConn(ctx, func(ctx context.Context, to grpc.ClientConnInterface,
		o ...grpc.CallOption) error {
		_, err := iapmeshv1.NewConsentServiceClient(to).EndConsent(ctx, req, o...)
		return err
	})
}

// UseGrant has the leader rotate the grant of an MCP client.
func (n announcer) UseGrant(
	ctx context.Context, req *iapmeshv1.UseGrantRequest,
) (resp *iapmeshv1.UseGrantResponse, err error) {
	err = n.link.CallConn(ctx, func(ctx context.Context, to grpc.ClientConnInterface,
		o ...grpc.CallOption) error {
		resp, err = iapmeshv1.NewGrantServiceClient(to).UseGrant(ctx, req, o...)
		return err
	})
	return resp, err
}
