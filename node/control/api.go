package control

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/callsource"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/rpctable"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/provision"
	"github.com/iapmesh/iapmesh/node/control/review/changelog"
	"github.com/iapmesh/iapmesh/node/control/secrets"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Local holds the administrative services that every node provides, whether or not it is the leader.
type Local struct {
	Members func() []*iapmeshv1.Member // returns the members known through gossip
	Deny    provision.Deny
	// Sessions serves the sessions stored by the leader. It is nil on a node that cannot become the leader.
	Sessions iapmeshv1.SessionServiceServer
	Access   iapmeshv1.AccessServiceServer // nil except on control nodes
}

// Register registers all services of the admin API on r.
func (c *Controller) Register(r grpc.ServiceRegistrar, local Local) {
	c.Tracker.Register(r, local.Members) // status, members, rollouts
	c.Secrets.Register(r)                // the mesh's internal keys
	c.Provision.Register(r, local.Deny)  // provisioning keys, nodes, users, administrators
	c.Restores.Register(r)               // snapshots

	iapmeshv1.RegisterConfigServiceServer(r, &configServer{Controller: c})
	iapmeshv1.RegisterConfigHistoryServiceServer(r, &configHistoryServer{controller: c})
	iapmeshv1.RegisterRegionSecretServiceServer(r, &regionSecretServer{Controller: c})
	iapmeshv1.RegisterCertificateServiceServer(r, &certificateServer{Controller: c})
	iapmeshv1.RegisterControlServiceServer(r, c)
	iapmeshv1.RegisterHistoryServiceServer(r, c)
	iapmeshv1.RegisterAuditLossServiceServer(r, &auditLossServer{Controller: c})

	if local.Sessions == nil {
		local.Sessions = iapmeshv1.UnimplementedSessionServiceServer{}
	}
	iapmeshv1.RegisterSessionServiceServer(r, local.Sessions)
	if local.Access == nil {
		local.Access = iapmeshv1.UnimplementedAccessServiceServer{}
	}
	iapmeshv1.RegisterAccessServiceServer(r, local.Access)
}

type configServer struct {
	iapmeshv1.UnimplementedConfigServiceServer
	*Controller
}

// Apply implements ConfigService.
func (s *configServer) Apply(
	ctx context.Context, req *iapmeshv1.ApplyRequest,
) (*iapmeshv1.ApplyResponse, error) {
	applied, err := s.Controller.Apply(ctx, txn.Caller(ctx), req)
	if err != nil {
		return nil, err
	}
	out := applied.applyResponse()
	if !req.DryRun {
		out.Rollout = s.Rollout(applied.Revision)
	}
	return out, nil
}

// GetResources implements ConfigService.
func (s *configServer) GetResources(
	ctx context.Context, req *iapmeshv1.GetResourcesRequest,
) (*iapmeshv1.GetResourcesResponse, error) {
	if len(req.ManifestDigest) > 0 {
		return s.PastResources(ctx, req)
	}

	resp, err := s.Controller.Resources(ctx, req.Kind, req.Name)
	if err == nil && req.WithWriters {
		resp.Writers, err = changelog.Writers(ctx, s.Store, txn.Caller(ctx))
	}
	return resp, err
}

// DeleteResource implements ConfigService.
func (s *configServer) DeleteResource(
	ctx context.Context, req *iapmeshv1.DeleteResourceRequest,
) (*iapmeshv1.DeleteResourceResponse, error) {
	ref, applyReq := resource.Ref{Kind: req.Kind, Name: req.Name}, &iapmeshv1.ApplyRequest{Confirm: req.Confirm}
	if req.Owner != nil {
		applyReq.Owners = map[string]string{ref.String(): req.GetOwner()}
	}

	applied, err := s.change(ctx, txn.Caller(ctx), nil, []resource.Ref{ref}, applyReq)
	if err != nil {
		return nil, err
	}

	out := applied.deleteResponse()
	out.Rollout = s.Rollout(applied.Revision)
	return out, nil
}

// SetSecret implements ConfigService.
func (s *configServer) SetSecret(
	ctx context.Context, req *iapmeshv1.SetSecretRequest,
) (*iapmeshv1.SetSecretResponse, error) {
	secret := secrets.Name{Group: keyring.GroupProxies, Name: req.Name}
	at, findings, err := s.setSecret(ctx, secrets.Value{Secret: secret, Bytes: req.Value, Force: req.Force})
	if err != nil {
		return nil, err
	}
	return &iapmeshv1.SetSecretResponse{Rollout: s.Rollout(at),
		Warnings: finding.Texts(findings), Findings: findings}, nil
}

// DeleteSecret implements ConfigService.
func (s *configServer) DeleteSecret(
	ctx context.Context, req *iapmeshv1.DeleteSecretRequest,
) (*iapmeshv1.DeleteSecretResponse, error) {
	at, err := s.Controller.DeleteSecret(ctx, txn.Caller(ctx), req.Name)
	if err != nil {
		return nil, err
	}
	return &iapmeshv1.DeleteSecretResponse{Rollout: s.Rollout(at)}, nil
}

// GetLostCommits returns the record of lost commits that an administrator has not yet acknowledged.
func (c *Controller) GetLostCommits(
	ctx context.Context, _ *iapmeshv1.GetLostCommitsRequest,
) (*iapmeshv1.GetLostCommitsResponse, error) {
	lost, err := c.CheckedLostCommits(ctx)
	return &iapmeshv1.GetLostCommitsResponse{Lost: lost}, err
}

// Administrator is the authenticated caller of an admin RPC.
type Administrator struct {
	Name string // as in the audit log: admin/ana, <idp>/<subject> or service/<name>
	Role keyring.AdminRole
	// Email and SessionID are set only for a console session or a short-lived profile.
	Email, SessionID string
	// Job holds the limits of a CI job's session.
	Job adminsession.Job
}

// Administrators authenticates and authorizes every call on the admin port. For all but a few calls, it also
// checks that this node is the leader. The services rely on these checks.
type Administrators struct {
	Controller *Controller
	// Caller returns an error if the caller is not an administrator. Along with the error, it may return a
	// session without a role, which can then only sign out.
	Caller func(context.Context) (Administrator, error)
}

// authorize returns the caller if they are currently allowed to call method. req is nil for a stream.
func (a *Administrators) authorize(ctx context.Context, method string, req any) (Administrator, error) {
	by, err := a.Caller(ctx)
	// Allow signing out even without a role, because the session would work again if the role were restored.
	if by.signsOut(req) {
		return by, nil
	}
	if err != nil {
		return by, err
	}

	rules := rulesOf(method)
	if by.SessionID != "" && rules.StoredProfile {
		return by, fault.New(fault.Denied, "%q requires a stored profile, but %s has a short-lived session",
			actionOf(method), cmp.Or(by.Email, by.Name))
	}

	err = by.Role.Require(neededRole(rules, req), cmp.Or(by.Email, by.Name), actionOf(method))
	if err != nil && (!rules.Editors || len(by.zones(a.Controller.Source.Load())) == 0) {
		return by, cmp.Or(by.Job.Closed, err)
	}

	if by.Job.Unreviewed && !rules.PullRequests {
		return by, adminsession.RefuseUnreviewed(by.Name, actionOf(method))
	}
	return by, nil
}

func (a *Administrators) check(call context.Context, method string, req any) (context.Context, error) {
	by, err := a.authorize(call, method, req)
	if err != nil {
		return nil, err
	}

	ctx := call
	if by.SessionID != "" {
		authorize := func() (Administrator, error) { return a.authorize(call, method, req) }
		ctx = context.WithValue(ctx, authorizeKey{}, authorize)
		ctx = txn.WithRecheck(ctx, func() error {
			_, err := authorize()
			return err
		})
	}

	if rulesOf(method).AnsweredBy == rpctable.Leader {
		if _, err := a.Controller.RequireLeader(); err != nil {
			return nil, err
		}
	}
	a.markWithoutLeader(ctx, method)
	ctx = txn.WithRole(ctx, by.Role)
	if by.Job.Unreviewed {
		ctx = txn.WithoutUsers(ctx)
	}
	ctx = callsource.With(ctx, by.Name, callsource.Of(call))
	return txn.WithActor(ctx, audit.Actor{Subject: by.Name, Email: by.Email, SessionID: by.SessionID}), nil
}

// markWithoutLeader sets a trailer on reads if this node knows of no leader, to warn the caller that the
// result may be stale.
func (a *Administrators) markWithoutLeader(ctx context.Context, method string) {
	isRead := strings.Contains(method, "/List") || strings.Contains(method, "/Get")
	if rulesOf(method).AnsweredBy != rpctable.AnyNode || !isRead {
		return
	}
	var notLeader *txn.NotLeaderError
	if _, err := a.Controller.RequireLeader(); errors.As(err, &notLeader) && notLeader.ID == "" {
		_ = grpc.SetTrailer(ctx, metadata.Pairs(peer.NoLeaderTrailer, "1")) // cannot fail inside an RPC
	}
}

// belowOwner reports whether the caller is an administrator without the owner role.
func belowOwner(ctx context.Context) bool {
	return txn.RequireOwner(ctx, "call") != nil
}

// signsOut reports whether req revokes only the caller's own session.
func (a Administrator) signsOut(req any) bool {
	r, ok := req.(*iapmeshv1.RevokeRequest)
	return ok && r.Target == iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION && a.SessionID != "" &&
		r.Value == a.SessionID
}

// Unary is the unary interceptor that authorizes admin calls. It must be the last in the chain.
func (a *Administrators) Unary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	ctx, err := a.check(ctx, info.FullMethod, req)
	if err != nil {
		return nil, err
	}
	resp, err := a.Controller.serveOnce(ctx, info.FullMethod, req, handler)
	if outdated, ok := errors.AsType[*txn.OutdatedError](err); ok {
		_ = grpc.SetTrailer(ctx, outdatedProxies(outdated)) // best effort; the error also lists the nodes
	}
	return resp, err
}

// maxOutdated limits the number of proxies listed in one trailer.
const maxOutdated = 100

// outdatedProxies returns a trailer that lists the outdated nodes blocking a change. It returns nil unless
// all of them are plain proxies, which can be quarantined without affecting the quorum.
func outdatedProxies(e *txn.OutdatedError) metadata.MD {
	var ids []string
	for _, n := range e.Nodes {
		if !n.HasRole(keyring.RoleProxy) || n.HasRole(keyring.RoleControl) {
			return nil
		}
		ids = append(ids, n.ID)
	}
	return metadata.Pairs(peer.OutdatedTrailer, strings.Join(ids[:min(len(ids), maxOutdated)], " "))
}

// Stream is the streaming counterpart of Unary.
func (a *Administrators) Stream(
	srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler,
) error {
	ctx, err := a.check(ss.Context(), info.FullMethod, nil)
	if err != nil {
		return err
	}

	stream := checkedStream{ss, ctx}
	if txn.Actor(ctx).SessionID == "" {
		return handler(srv, stream)
	}
	return a.serveSessionStream(stream, info.FullMethod, func(s grpc.ServerStream) error {
		return handler(srv, s)
	})
}

type checkedStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s checkedStream) Context() context.Context { return s.ctx }

// maxRevoked limits the number of revoked control nodes listed in the trailer. The nodes whose certificates
// expire last take priority.
const maxRevoked = 64

// revokedTrailer returns a trailer that lists the control nodes that are no longer trusted, so that clients
// stop contacting them. On the leader, it also lists the addresses of the trusted control nodes. It returns
// nil if this node is not a control node or has no view.
func (c *Controller) revokedTrailer() metadata.MD {
	v := c.Source.Load()
	if v == nil || c.Store == nil {
		return nil
	}

	now := c.Clock.Confirmed()
	var out []*keyring.Node
	for _, n := range v.Keyring.Nodes {
		if n.HasRole(keyring.RoleControl) && !n.Trusted() && now.Before(n.CertExpiresAt.Add(keyring.Skew)) {
			out = append(out, n)
		}
	}
	slices.SortFunc(out, func(a, b *keyring.Node) int { return b.CertExpiresAt.Compare(a.CertExpiresAt) })

	text := []string{v.Revision.String()}
	for _, n := range out[:min(len(out), maxRevoked)] {
		text = append(text, n.ID)
	}
	md := metadata.Pairs(peer.RevokedTrailer, strings.Join(text, " "))

	if term, _ := c.Leading(); term != 0 { // only on the leader, because other views may be stale
		for _, n := range v.Keyring.ControlNodes() {
			address := n.Addresses.Mesh
			if n.ID == c.NodeID && c.address != "" { // the leader's own record lags briefly after a restart
				address = c.address
			}
			if address != "" {
				md.Append(peer.ControlNodesTrailer, address)
			}
		}
	}
	return md
}

// NameRevoked is a unary interceptor that adds a trailer listing the control nodes that are no longer
// trusted.
func (c *Controller) NameRevoked(
	ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	resp, err := handler(ctx, req)
	if md := c.revokedTrailer(); md != nil {
		_ = grpc.SetTrailer(ctx, md) // cannot fail inside an RPC
	}
	return resp, err
}

// NameRevokedInStream is the streaming counterpart of NameRevoked.
func (c *Controller) NameRevokedInStream(
	srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, handler grpc.StreamHandler,
) error {
	err := handler(srv, ss)
	if md := c.revokedTrailer(); md != nil {
		ss.SetTrailer(md)
	}
	return err
}
