package nodetest

import (
	"context"
	"slices"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// method is a unary method of a service, such as iapmeshv1.KeyServiceClient.GetKey.
type method[S, Req, Resp any] = func(S, context.Context, *Req, ...grpc.CallOption) (Resp, error)

// try calls one unary method on the leader through Mesh.Try.
func try[S, Req, Resp any](m *Mesh, f method[S, Req, Resp], req *Req) (Resp, error) {
	leader := rpc.Conn(func(_ context.Context, f rpc.Func) error { return m.Try(f) })
	return f(profile.ServiceClient[S](leader), context.Background(), req)
}

// call is like try, but fails the test on error.
func call[S, Req, Resp any](m *Mesh, what string, f method[S, Req, Resp], req *Req) Resp {
	m.t.Helper()
	resp, err := try(m, f, req)
	m.must(what, err)
	return resp
}

// Try calls f on the leader as the administrator, and returns its error.
func (m *Mesh) Try(f profile.Func) error {
	client, err := m.Profile().Dial()
	if err != nil {
		return err
	}
	defer client.Close()
	client.Patience = Patience
	ctx, cancel := context.WithTimeout(context.Background(), Patience)
	defer cancel()
	return client.Call(ctx, f)
}

// callNode calls f as the administrator on the node at a mesh address, retrying while the node is
// unavailable. If id is empty, the node must be a control node.
func (m *Mesh) callNode(what, id, address string, f profile.Func) {
	m.t.Helper()
	client, err := m.Profile().Dial()
	m.must("dial", err)
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), Patience)
	defer cancel()
	await(slowPoll, func() bool {
		err = client.CallNode(ctx, id, address, f)
		return !fault.Is(err, fault.Unavailable)
	})
	m.must(what, err)
}

// configure applies the mesh's initial configuration, waits until it is in force on every node that has
// reported, and returns its rollout.
func (m *Mesh) configure() *iapmeshv1.Rollout {
	call(m, "set the client secret", iapmeshv1.ConfigServiceClient.SetSecret,
		&iapmeshv1.SetSecretRequest{Name: "dev-client", Value: []byte(clientSeed)})
	return m.Apply(m.services.yaml())
}

// Apply applies a mesh.yaml and waits until every live node serves it.
func (m *Mesh) Apply(yaml string) *iapmeshv1.Rollout {
	m.t.Helper()
	rollout := m.ApplyWithoutWaiting(yaml)
	m.AwaitRollout(rollout)
	return rollout
}

// ApplyWithoutWaiting is like Apply, but returns as soon as the change is committed.
func (m *Mesh) ApplyWithoutWaiting(yaml string) *iapmeshv1.Rollout {
	m.t.Helper()
	docs, err := resource.Parse("mesh.yaml", []byte(yaml))
	m.must("parse mesh.yaml", err)
	req := &iapmeshv1.ApplyRequest{}
	for _, d := range docs {
		req.Resources = append(req.Resources, &iapmeshv1.Resource{Kind: d.Ref().Kind, Name: d.Ref().Name,
			Spec: d.JSON, Source: d.Source})
	}

	// A test states the configuration that it wants, whatever other writers have done in between.
	resp, err := try(m, iapmeshv1.ConfigServiceClient.Apply, req)
	if fault.CodeOf(err) == diag.ErrorRevertRefused {
		req.Confirm = fault.InfoOf(err).Objects
		resp, err = try(m, iapmeshv1.ConfigServiceClient.Apply, req)
	}
	m.must("apply", err)
	return resp.GetRollout()
}

// AwaitRollout waits until a change is in force on every node that reports.
func (m *Mesh) AwaitRollout(rollout *iapmeshv1.Rollout) {
	m.t.Helper()
	m.must("await the rollout", m.WatchRollout(rollout, false))
}

// WatchRollout waits until a change is in force on every node that reports. If everywhere is true, it waits
// for every node that may serve requests.
func (m *Mesh) WatchRollout(rollout *iapmeshv1.Rollout, everywhere bool) error {
	req := &iapmeshv1.WatchRolloutRequest{Revision: rollout.GetRevision(), AllNodes: everywhere}
	return m.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		stream, err := iapmeshv1.NewClusterServiceClient(conn).WatchRollout(ctx, req, o...)
		if err != nil {
			return err
		}
		return rpc.Receive(stream, func(*iapmeshv1.WatchRolloutResponse) error { return nil })
	})
}

// Status returns the mesh's status as seen by the leader.
func (m *Mesh) Status() *iapmeshv1.Status {
	m.t.Helper()
	status, err := m.TryStatus()
	m.must("status", err)
	return status
}

// TryStatus is like Status, but returns an error instead of failing the test.
func (m *Mesh) TryStatus() (status *iapmeshv1.Status, err error) {
	resp, err := try(m, iapmeshv1.ClusterServiceClient.GetStatus,
		&iapmeshv1.GetStatusRequest{})
	return resp.GetStatus(), err
}

// AwaitVoters waits until every node has confirmed its join and is reporting, and the maximum number of
// control nodes are voters. It ignores removed nodes. Note that a node can be ready before it has confirmed
// its join.
func (m *Mesh) AwaitVoters() {
	m.t.Helper()
	m.Eventually("all nodes have joined and the control nodes are voters", func() bool {
		nodes := m.Status().Nodes
		if len(nodes) < len(m.order) {
			return false
		}

		controls, voters := 0, 0
		for _, n := range nodes {
			switch n.Node.State {
			case iapmeshv1.NodeState_NODE_STATE_ENROLLED:
				return false
			case iapmeshv1.NodeState_NODE_STATE_ACTIVE:
				if !n.Live {
					return false
				}
				if slices.Contains(n.Node.Roles, iapmeshv1.Role_ROLE_CONTROL) {
					controls++
				}
				if n.Voter {
					voters++
				}
			}
		}

		// With etcd, control nodes do not vote.
		return m.In(m.order[0]).config.Store.IsEtcd() || voters == controls-1+controls%2
	})
}

// Leader returns the region whose node is currently the leader. If the machine pauses for half a second,
// another node takes over, so a test must not assume that the leader stays the same.
func (m *Mesh) Leader() *Region {
	m.t.Helper()
	status := m.Status()
	for _, n := range status.Nodes {
		if n.Leader {
			return m.In(n.Node.Region)
		}
	}
	m.t.Fatal("no node is marked as the leader in the mesh's status")
	return nil
}

// Follower returns a control node that is not currently the leader. It never returns a region in without, or
// the first region, which is the aggregator.
func (m *Mesh) Follower(without ...*Region) *Region {
	m.t.Helper()
	leader := m.Leader()
	for _, r := range m.Regions()[1:] {
		if r != leader && slices.Contains(r.config.Roles, "control") && !slices.Contains(without, r) {
			return r
		}
	}
	m.t.Fatal("the mesh has no follower to return, apart from the first node and the excluded ones")
	return nil
}

// WithFollower runs do with a control node that is not the leader, and returns that node. If the node became
// the leader meanwhile, it tries another one.
func (m *Mesh) WithFollower(do func(*Region) error) *Region {
	m.t.Helper()
	var r *Region
	m.Eventually("the operation succeeds on a control node that is not the leader", func() bool {
		r = m.Follower()
		err := do(r)
		if RefusedAsLeader(err) {
			return false
		}
		m.must(r.Name, err)
		return true
	})
	return r
}

// RefusedAsLeader reports whether err means that the operation is not allowed on the leader.
func RefusedAsLeader(err error) bool {
	return fault.CodeOf(err) == diag.ErrorNodeIsLeader
}

// Revoke revokes a user's sessions, and waits until every live node refuses them.
func (m *Mesh) Revoke(s *Session) {
	m.t.Helper()
	m.AwaitRollout(m.revoke(iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, s.Subject))
}

// RevokeWithoutWaiting revokes a user's sessions, and returns the rollout without waiting for it to finish.
func (m *Mesh) RevokeWithoutWaiting(s *Session) *iapmeshv1.Rollout {
	m.t.Helper()
	return m.revoke(iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, s.Subject)
}

// RevokeNode revokes a node, and waits until every live node refuses it.
func (m *Mesh) RevokeNode(name string) {
	m.t.Helper()
	m.must("revoke "+name, m.TryRevokeNode(name))
}

// TryRevokeNode is like RevokeNode, but returns an error if the revocation is refused.
func (m *Mesh) TryRevokeNode(name string) error {
	m.t.Helper()
	rollout, err := m.tryRevoke(iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, name)
	if err == nil {
		m.AwaitRollout(rollout)
	}
	return err
}

// RevokeNodeWithoutWaiting revokes a node, and does not wait until others refuse it.
func (m *Mesh) RevokeNodeWithoutWaiting(name string) {
	m.t.Helper()
	m.revoke(iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, name)
}

func (m *Mesh) revoke(target iapmeshv1.RevokeTarget, value string) *iapmeshv1.Rollout {
	m.t.Helper()
	rollout, err := m.tryRevoke(target, value)
	m.must("revoke "+value, err)
	return rollout
}

func (m *Mesh) tryRevoke(
	target iapmeshv1.RevokeTarget, value string,
) (rollout *iapmeshv1.Rollout, err error) {
	resp, err := try(m, iapmeshv1.RevocationServiceClient.Revoke,
		&iapmeshv1.RevokeRequest{Target: target, Value: value, Reason: "test"})
	return resp.GetRollout(), err
}

// RotateSigningKeys starts rotating all signing keys, and returns the IDs of the keys being replaced.
func (m *Mesh) RotateSigningKeys() []string {
	m.t.Helper()
	return call(m, "rotate signing keys", iapmeshv1.KeyServiceClient.RotateSigningKeys,
		&iapmeshv1.RotateSigningKeysRequest{}).GetRotating()
}

// SSHCA returns the CA file for the servers of an ssh:// route, and the host key. It waits until all nodes
// have the keys.
func (m *Mesh) SSHCA(route string) *iapmeshv1.GetSSHCAResponse {
	m.t.Helper()
	resp := call(m, "get the SSH CA", iapmeshv1.SSHServiceClient.GetSSHCA,
		&iapmeshv1.GetSSHCARequest{Route: route})
	m.AwaitRollout(resp.Rollout)
	return resp
}

// SigningKeys lists all signing keys.
func (m *Mesh) SigningKeys() []*iapmeshv1.SigningKeyStatus {
	m.t.Helper()
	return call(m, "list signing keys", iapmeshv1.KeyServiceClient.ListSigningKeys,
		&iapmeshv1.ListSigningKeysRequest{}).GetKeys()
}

// Records returns the audit records that the aggregator has stored and that the query selects.
func (m *Mesh) Records(query *iapmeshv1.QueryRequest) []*iapmeshv1.QueryResponse {
	m.t.Helper()
	return m.In(m.order[0]).records("", query)
}

// Records is like Mesh.Records, but queries this node, which must be an aggregator.
func (r *Region) Records(query *iapmeshv1.QueryRequest) []*iapmeshv1.QueryResponse {
	r.mesh.t.Helper()
	return r.records(r.NodeID(), query)
}

func (r *Region) records(id string, query *iapmeshv1.QueryRequest) []*iapmeshv1.QueryResponse {
	r.mesh.t.Helper()
	var out []*iapmeshv1.QueryResponse
	r.mesh.callNode("query the audit log", id, r.config.Listen.Mesh,
		func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
			out = nil
			return auditread.Query(ctx, iapmeshv1.NewAuditServiceClient(conn), query,
				func(resp *iapmeshv1.QueryResponse) error { out = append(out, resp); return nil }, o...)
		})
	return out
}

// NewSecret generates a provisioning key that pins the mesh's root CA. The mesh does not accept the key until
// it is issued.
func (m *Mesh) NewSecret() keyring.ProvisioningSecret {
	m.t.Helper()
	secret, err := keyring.GenerateKey(m.created.Bootstrap.Pin(), nil)
	m.must("make a key", err)
	return secret
}

// SignedIn returns the sorted email addresses of the signed-in users.
func (m *Mesh) SignedIn() []string {
	m.t.Helper()
	resp := call(m, "list sessions", iapmeshv1.SessionServiceClient.ListSessions,
		&iapmeshv1.ListSessionsRequest{})
	var users []string
	for _, s := range resp.GetSessions() {
		users = append(users, s.Email)
	}
	slices.Sort(users)
	return users
}
