package nodetest

import (
	"context"
	"crypto/ed25519"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/tracing"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/loopback"
)

// Key is a provisioning key, and the file that holds it.
type Key struct {
	ID, File string
}

// IssueKey issues a provisioning key. By default, the key admits any number of proxies.
func (m *Mesh) IssueKey(name string, adjust func(*iapmeshv1.IssueKeyRequest)) Key {
	m.t.Helper()
	secret := m.NewSecret()
	m.Issue(name, secret.PublicKey(), adjust)
	return m.writeKeyFile(secret)
}

// IssuePrivateKey issues a key for any number of private proxies of a region.
func (m *Mesh) IssuePrivateKey(region, routes string) Key {
	m.t.Helper()
	return m.IssueKey(region, func(r *iapmeshv1.IssueKeyRequest) {
		r.Private, r.Grants, r.Regions, r.RouteSelector = true, nil, []string{region}, routes
	})
}

// Issue is like IssueKey, but uses the caller's public key.
func (m *Mesh) Issue(
	name string, public ed25519.PublicKey, adjust func(*iapmeshv1.IssueKeyRequest),
) *iapmeshv1.ProvisioningKey {
	m.t.Helper()
	req := &iapmeshv1.IssueKeyRequest{PublicKey: public, Name: name,
		Grants: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}, MaxUses: proto.Uint32(0)}
	if adjust != nil {
		adjust(req)
	}

	resp, err := try(m, iapmeshv1.KeyServiceClient.IssueKey, req)
	key := resp.GetKey()
	if id := keyring.KeyID(public); fault.CodeOf(err) == diag.ErrorAlreadyExists && diag.Key.In(err) == id {
		// The client must have retried after a lost response, because only this caller has the key.
		key, err = m.Key(id).Key, nil
	}
	m.must("issue key "+name, err)
	return key
}

// Key returns the leader's record of a provisioning key, and the nodes under that key.
func (m *Mesh) Key(id string) *iapmeshv1.GetKeyResponse {
	m.t.Helper()
	return lookup(m, "show key "+id, iapmeshv1.KeyServiceClient.GetKey,
		&iapmeshv1.GetKeyRequest{Key: id})
}

// lookup is like call, for an object that is known to exist. It retries on NotFound, because a new leader may
// not have the object yet.
func lookup[S, Req, Resp any](m *Mesh, what string, f method[S, Req, Resp], req *Req) (resp Resp) {
	m.t.Helper()
	var err error
	await(slowPoll, func() bool {
		resp, err = try(m, f, req)
		return !fault.Is(err, fault.NotFound)
	})
	m.must(what, err)
	return resp
}

// RotateKey rotates a provisioning key and returns its successor.
func (m *Mesh) RotateKey(id string) Key {
	m.t.Helper()
	return m.writeKeyFile(m.RotateKeyWithGrace(id, 0))
}

// RotateKeyWithGrace rotates a provisioning key with the given grace period, and returns the successor's
// secret.
func (m *Mesh) RotateKeyWithGrace(id string, grace time.Duration) keyring.ProvisioningSecret {
	m.t.Helper()
	secret := m.NewSecret()
	call(m, "rotate key "+id, iapmeshv1.KeyServiceClient.RotateKey,
		&iapmeshv1.RotateKeyRequest{Key: id,
			SuccessorPublicKey: secret.PublicKey(), Grace: durationpb.New(grace)})
	return secret
}

// RevokeKey revokes a key, and waits until the revocation is in force on every live node.
func (m *Mesh) RevokeKey(id string, cascade iapmeshv1.Cascade) {
	m.t.Helper()
	rollout := call(m, "revoke key "+id, iapmeshv1.KeyServiceClient.RevokeKey,
		&iapmeshv1.RevokeKeyRequest{Key: id, Cascade: cascade, Reason: "test"}).GetRollout()
	m.AwaitRollout(rollout)
}

func (m *Mesh) writeKeyFile(secret keyring.ProvisioningSecret) Key {
	k := Key{ID: secret.ID(), File: filepath.Join(m.dir, secret.ID()+".key")}
	m.must("write key "+k.ID, os.WriteFile(k.File, []byte(secret.String()), 0o600))
	return k
}

// NodeOptions customizes a node added with AddNodeWith.
type NodeOptions struct {
	Key     Key // defaults to the bootstrap key
	Roles   []string
	Region  string // defaults to the name passed to AddNodeWith
	From    string // loopback source address; empty for any
	Tracing tracing.Config
	DialOut bool // if true, the node listens only for /readyz
	// Entrance is the tunnel endpoint, the only address to which a node with DialOut connects. It may be empty.
	Entrance   string
	HTTPSProxy string // value of the node's HTTPS_PROXY variable
	// Probes makes the node probe idle upstreams, as real nodes do. It is off by default, because the routes in
	// many tests contain the addresses of other machines.
	Probes bool
	Token  node.JoinToken // for a key that requires a token
}

// AddNodeWith starts a node with the given options, waits until it has joined, and returns it as a new
// region.
func (m *Mesh) AddNodeWith(name string, o NodeOptions) *Region {
	m.t.Helper()
	if o.From != "" {
		loopback.Require(m.t, o.From)
	}

	r := &Region{mesh: m, Name: name, config: m.config(name, len(m.order)), from: o.From, probes: o.Probes}
	r.config.Roles = o.Roles
	if len(o.Roles) == 0 {
		r.config.Roles = []string{"proxy"}
	}

	r.config.Tracing = o.Tracing
	if o.Region != "" {
		r.config.Region = o.Region
	}

	r.joinBy(m.regions[m.order[0]])
	r.config.Join.Token = o.Token
	if o.Key.File != "" {
		r.config.Join.Key = node.Credential{File: o.Key.File}
	}

	m.regions[name] = r
	m.order = append(m.order, name)
	if o.DialOut {
		r.config.DialOut, r.config.Listen, r.config.TLS = true, node.Listen{Ops: r.config.Listen.Ops}, node.TLS{}
		r.config.Entrance, r.httpsProxy = o.Entrance, o.HTTPSProxy
	} else {
		m.services.addRegion(r)
	}

	r.Start()
	r.AwaitReady()
	r.AwaitReport()
	return r
}

// Node returns the leader's record of the node.
func (r *Region) Node() *iapmeshv1.Node {
	r.mesh.t.Helper()
	return lookup(r.mesh, "show node "+r.config.Name, iapmeshv1.NodeServiceClient.GetNode,
		&iapmeshv1.GetNodeRequest{Node: r.config.Name}).GetNode().GetNode()
}

// NodeID returns the node's ID.
func (r *Region) NodeID() string { return r.Node().Id }

// DataDir returns the node's data directory.
func (r *Region) DataDir() string { return r.config.DataDir }

// Quarantine quarantines the node, and waits until that is in force on every live node.
func (r *Region) Quarantine() {
	r.mesh.t.Helper()
	rollout, err := r.TryQuarantine()
	r.mesh.must("quarantine "+r.Name, err)
	r.mesh.AwaitRollout(rollout)
}

// TryQuarantine is like Quarantine, but returns any error and does not wait for the rollout.
func (r *Region) TryQuarantine() (rollout *iapmeshv1.Rollout, err error) {
	resp, err := try(r.mesh, iapmeshv1.NodeServiceClient.QuarantineNode,
		&iapmeshv1.QuarantineNodeRequest{Node: r.config.Name, Reason: "test"})
	return resp.GetRollout(), err
}

// Release lifts the quarantine of a running node, and waits until the node has applied the release. Readiness
// is not enough, because a node that has not yet learned of its quarantine also reports that it is ready.
func (r *Region) Release() {
	m := r.mesh
	m.t.Helper()
	resp, err := try(m, iapmeshv1.NodeServiceClient.ReleaseNode,
		&iapmeshv1.ReleaseNodeRequest{Node: r.config.Name, Reason: "test"})
	at := resp.GetRollout().GetRevision()
	if !fault.Is(err, fault.Conflict) { // Conflict means that the client retried after a lost response
		m.must("release "+r.Name, err)
	}

	m.Eventually(r.Name+" serves by its release", func() bool {
		status := m.Status()
		for _, n := range status.Nodes {
			if n.Node.Name != r.config.Name || n.Node.State != iapmeshv1.NodeState_NODE_STATE_ACTIVE {
				continue
			}
			if at == nil {
				at = status.Revision
			}
			return n.Live && !state.RevisionOf(n.Report.GetRevision()).Before(state.RevisionOf(at))
		}
		return false
	})
}

// Remove removes the node from the mesh.
func (r *Region) Remove() {
	r.mesh.t.Helper()
	r.mesh.must("remove "+r.Name, r.TryRemove())
}

// TryRemove is like Remove, but returns an error instead of failing the test.
func (r *Region) TryRemove() error {
	_, err := try(r.mesh, iapmeshv1.NodeServiceClient.RemoveNode,
		&iapmeshv1.RemoveNodeRequest{Node: r.config.Name, Reason: "test"})
	return err
}

// Rebind binds the node to another key.
func (r *Region) Rebind(key Key) error {
	_, err := try(r.mesh, iapmeshv1.NodeServiceClient.RebindNode,
		&iapmeshv1.RebindNodeRequest{Node: r.config.Name, Key: key.ID, Reason: "test"})
	return err
}

// DialFrom sets the loopback source address of the node's connections. It takes effect at the next start.
func (r *Region) DialFrom(address string) { r.from = address }

// AwaitEnd waits until the node exits on its own, and returns its error.
func (r *Region) AwaitEnd() error {
	r.mesh.t.Helper()
	select {
	case <-r.over:
		return r.ended
	case <-time.After(Patience):
		r.mesh.t.Fatalf("node %s is still running after %s, want it to exit", r.Name, Patience)
		return nil
	}
}

// Running reports whether the node is still running.
func (r *Region) Running() bool {
	select {
	case <-r.over:
		return false
	default:
		return true
	}
}

// Status sends a non-browser request with the given session token, and returns the response's status code. It
// retries while the node is temporarily unavailable, as happens on the billing route if the leader's last
// response is more than 3s old.
func (r *Region) Status(token, host, path string) (status int) {
	r.mesh.t.Helper()
	await(slowPoll, func() bool {
		resp := r.browse("request "+host+path, func(ctx context.Context) (*http.Response, error) {
			req, err := http.NewRequestWithContext(ctx, http.MethodGet, r.URL(host, path), nil)
			if err != nil {
				return nil, err
			}
			req.Header.Set("Accept", "application/json")
			req.Header.Set("Cookie", "__Host-iapmesh_session="+token)
			resp, err := r.mesh.services.browser().Client.Do(req)
			if err == nil {
				resp.Body.Close()
			}
			return resp, err
		})

		status = resp.StatusCode
		return status != http.StatusServiceUnavailable && !timedOut(resp)
	})
	return status
}
