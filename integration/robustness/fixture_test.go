package robustness_test

import (
	"context"
	"crypto/ed25519"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"path/filepath"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/identity"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// fixture creates the objects of one interrupt step. They are not in the model, and no other step uses them,
// so only the interrupted change can alter them.
type fixture struct {
	*cluster
	name string             // shared name of the fixture's key, region, administrator, user and so on
	node *identity.Identity // the fixture's most recently created node
}

// unary returns a function that sends a request.
func unary[S, Req, Resp any](
	method func(S, context.Context, *Req, ...grpc.CallOption) (Resp, error), req *Req,
) profile.Func {
	return unaryOf(profile.ServiceClient[S], method, req)
}

// mustCall is like call, but fails the test on an error.
func mustCall[S, Req, Resp any](
	c *cluster, method func(S, context.Context, *Req, ...grpc.CallOption) (Resp, error), req *Req,
) Resp {
	resp, err := call(c, method, req)
	c.must(err)
	return resp
}

// read sends a request to the leader, even if any node could answer it from an older view.
func read[S, Req, Resp any](
	c *cluster, method func(S, context.Context, *Req, ...grpc.CallOption) (Resp, error), req *Req,
) (resp Resp) {
	client := c.dial()
	defer client.Close()

	c.eventually("liveness", func() error {
		return client.CallNode(c.t.Context(), "", c.leader().API(),
			func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) (err error) {
				resp, err = method(profile.ServiceClient[S](conn), ctx, req, opts...)
				return err
			})
	})
	return resp
}

func (c *cluster) leader() (leader *machine) {
	c.eventually("liveness", func() error {
		for _, n := range c.status().Nodes {
			if n.Leader {
				leader = c.machine(n.Node.Region)
				return nil
			}
		}
		return errNoQuorum
	})
	return leader
}

// tally describes a list by how often each word occurs, such as "2 ACTIVE, 1 REVOKED". It ignores empty words.
func tally[T any](items []T, word func(T) string) string {
	counts := map[string]int{}
	for _, item := range items {
		counts[word(item)]++
	}
	delete(counts, "")

	var parts []string
	for _, w := range slices.Sorted(maps.Keys(counts)) {
		parts = append(parts, fmt.Sprint(counts[w], " ", w))
	}
	return strings.Join(parts, ", ")
}

// wordIf returns word if the condition holds, and otherwise the empty string.
func wordIf(condition bool, word string) string {
	if condition {
		return word
	}
	return ""
}

// short removes the prefix from an enum's value, such as KEY_STATE_ACTIVE.
func short(state fmt.Stringer) string {
	_, name, _ := strings.Cut(state.String(), "_STATE_")
	return name
}

func (f *fixture) keyRequest(name string, secret keyring.ProvisioningSecret) *iapmeshv1.IssueKeyRequest {
	return &iapmeshv1.IssueKeyRequest{Name: name, PublicKey: secret.PublicKey(),
		Grants: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}, MaxUses: proto.Uint32(0)}
}

func (f *fixture) newKey(name string) keyring.ProvisioningSecret {
	secret := f.mesh.NewSecret()
	mustCall(f.cluster, iapmeshv1.KeyServiceClient.IssueKey, f.keyRequest(name, secret))
	return secret
}

// describeKeys returns an observer of the keys whose names begin with the fixture's name.
func (f *fixture) describeKeys(word func(*iapmeshv1.ProvisioningKey) string) func() string {
	return func() string {
		keys := read(f.cluster, iapmeshv1.KeyServiceClient.ListKeys, &iapmeshv1.ListKeysRequest{}).Keys
		return tally(keys, func(k *iapmeshv1.ProvisioningKey) string {
			return wordIf(k.Name == f.name || strings.HasPrefix(k.Name, f.name+"-"), word(k))
		})
	}
}

func (f *fixture) keyStates() string {
	return f.describeKeys(func(k *iapmeshv1.ProvisioningKey) string { return short(k.State) })()
}

// describeNodes returns an observer of the fixture's nodes.
func (f *fixture) describeNodes(word func(*iapmeshv1.Node) string) func() string {
	return func() string {
		nodes := read(f.cluster, iapmeshv1.NodeServiceClient.ListNodes, &iapmeshv1.ListNodesRequest{}).Nodes
		return tally(nodes, func(n *iapmeshv1.NodeStatus) string { return wordIf(n.Node.Region == f.name, word(n.Node)) })
	}
}

func (f *fixture) nodeStates() string {
	return f.describeNodes(func(n *iapmeshv1.Node) string { return short(n.State) })()
}

// joinsPerKey is how many nodes can join with one key without waiting for the rate limit.
const joinsPerKey = 40

// newNodes enrolls proxies that never run, with a new key, and returns their IDs. Call revokeNodes afterwards.
func (f *fixture) newNodes(count int) (ids []string) {
	secret := f.newKey(f.name)
	for i := range count {
		if i > 0 && i%joinsPerKey == 0 {
			secret = f.mesh.NewSecret()
			mustCall(f.cluster, iapmeshv1.KeyServiceClient.RotateKey, f.rotation(secret))
		}

		f.must(f.newJoin(secret, i)(f.t.Context()))
		f.asNode(meshCall(iapmeshv1.MeshServiceClient.Confirm, &iapmeshv1.ConfirmRequest{}))
		ids = append(ids, f.node.NodeID)
	}
	return ids
}

// newJoin makes a new identity the fixture's node, and returns a function that joins the mesh with it.
func (f *fixture) newJoin(secret keyring.ProvisioningSecret, index int) func(context.Context) error {
	return f.newJoinAs(secret, index, fmt.Sprint(f.name, "-", index), "")
}

// newJoinAs is like newJoin, for a node with the given name and, unless it is empty, a platform's token.
func (f *fixture) newJoinAs(secret keyring.ProvisioningSecret, index int, name, token string) func(context.Context) error {
	dir := filepath.Join(f.dir, fmt.Sprint(f.name, "-", index))
	id, err := identity.Open(f.t.Context(), identity.Config{Directory: seal.Directory{Path: dir},
		Name: name, Region: f.name, Roles: []string{"proxy"}})
	f.must(err)
	member, err := id.Member()
	f.must(err)

	// The node never writes an audit log. It could have seen any renewal cookie, so revoking it invalidates
	// those cookies (SECURITY.md).
	f.node = id
	f.audit.mayLose(keyring.NodeID(id.NodeKey().Public().(ed25519.PublicKey)))
	markUnspecified(f.model.filter((*credential).isRenewalSecret))

	// Like a machine, each node has its own address, and so its own rate limit.
	from := &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 1, byte(1+index))}}
	req := enroll.Request{
		Secret: secret, JoinID: [16]byte(id.JoinID), NodeKey: id.NodeKey(), SessionKey: id.SessionKey(),
		SealingKey: member.Key.PublicKey(), Name: name, Region: f.name,
		Roles:     []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY},
		Advertise: &iapmeshv1.Addresses{Mesh: f.unusedAddress, Gossip: f.unusedAddress, Proxy: f.unusedAddress},
		Pinned:    func(pin [32]byte) peer.Pinned { return peer.Pinned{Pin: pin, NetDial: from.DialContext} },
		Logger:    slog.New(slog.DiscardHandler),
	}
	if token != "" {
		req.Token = func(context.Context) (string, error) { return token, nil }
	}
	var contact identity.Contact
	for _, m := range f.reachableControls() {
		req.Addresses = append(req.Addresses, m.API())
		contact.ControlNodes = append(contact.ControlNodes, leaderclient.ControlNode{NodeID: m.id(), Address: m.API()})
	}

	return func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, f.patience)
		defer cancel()
		joined, err := enroll.Join(ctx, req)
		if err != nil || id.Enrolled() {
			return err
		}

		contact.Certificate, contact.Bundle = joined.Certificate.Leaf.Raw, joined.Certificate.Certificate[1:]
		return id.Enroll(joined.NodeID, joined.MeshID, joined.TrustDomain, joined.Revision, contact)
	}
}

// unaryOf is like unary, but works for any service, including services that only nodes call.
func unaryOf[S, Req, Resp any](
	newClient func(grpc.ClientConnInterface) S,
	method func(S, context.Context, *Req, ...grpc.CallOption) (Resp, error), req *Req,
) profile.Func {
	return func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) error {
		_, err := method(newClient(conn), ctx, req, opts...)
		return err
	}
}

// callAs calls the leader with the client of a node, or with the owner's client if the node is nil.
func (c *cluster) callAs(ctx context.Context, node *identity.Identity, send profile.Func) error {
	ctx, cancel := context.WithTimeout(ctx, c.patience)
	defer cancel()

	if node == nil {
		client := c.dial()
		defer client.Close()
		return client.Call(ctx, send)
	}

	dialer, err := node.Dialer(peer.DialConfig{})
	c.must(err)
	client := &leaderclient.Client{Dialer: dialer, ControlNodes: node.ControlNodes}
	defer client.Close()
	return client.CallConn(ctx, send)
}

func (f *fixture) asNode(send profile.Func)  { f.must(f.callAs(f.t.Context(), f.node, send)) }
func (f *fixture) asOwner(send profile.Func) { f.must(f.callAs(f.t.Context(), nil, send)) }

// revokeNodes revokes the nodes that newNodes created, so that later steps do not wait for them.
func (f *fixture) revokeNodes() {
	resp := mustCall(f.cluster, iapmeshv1.KeyServiceClient.RevokeKey,
		&iapmeshv1.RevokeKeyRequest{Key: f.name, Cascade: iapmeshv1.Cascade_CASCADE_KILL, Reason: reason})
	f.awaitRollout(resp.Rollout)
}

func meshCall[Req, Resp any](
	method func(iapmeshv1.MeshServiceClient, context.Context, *Req, ...grpc.CallOption) (Resp, error), req *Req,
) profile.Func {
	return unaryOf(iapmeshv1.NewMeshServiceClient, method, req)
}
