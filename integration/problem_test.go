package integration_test

import (
	"context"
	"errors"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// unconnected is a Raft transport for a store engine that has no other members.
type unconnected struct{ net.Listener }

func (unconnected) Dial(string, string, time.Duration) (net.Conn, error) {
	return nil, errors.New("there is no other member")
}

// commitOffline stops the only control node of a mesh, commits a change directly to its Raft store, and
// restarts it. Tests use it for commits that this release would never make.
func commitOffline(t *testing.T, r *nodetest.Region, change func(store.Reader) store.Txn) (at store.Revision) {
	t.Helper()
	r.Stop()
	defer r.Start()

	config := r.Config()
	id, err := identity.Read(t.Context(), config.SealedDirectory())
	if err != nil {
		t.Fatal(err)
	}

	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	engine, err := raftstore.Open(raftstore.Config{Dir: filepath.Join(r.DataDir(), node.RaftDir), NodeID: id.NodeID,
		Seal: id.Sealer, Transport: unconnected{l}, DiskStall: time.Hour})
	if err != nil {
		t.Fatal(err)
	}

	ctx, stop := context.WithTimeout(t.Context(), nodetest.Patience)
	ended := make(chan error, 1)
	go func() { ended <- engine.Run(ctx) }()
	err = errors.New("the engine does not lead")
	_ = engine.RunAsLeader(ctx, func(ctx context.Context, _ store.Term) error {
		defer stop()
		at, err = engine.Commit(ctx, change(engine))
		return err
	})
	<-ended
	if err != nil {
		t.Fatal(err)
	}
	return at
}

// awaitProblem waits until /readyz, the metrics and status all name the node's problem.
func awaitProblem(mesh *nodetest.Mesh, r *nodetest.Region, cause, says string) {
	mesh.Eventually(r.Name+" is not ready: "+says, func() bool {
		code, body := r.Health()
		return code == http.StatusServiceUnavailable && strings.Contains(body, says) &&
			strings.Contains(r.Metrics(), `iapmesh_node_problem{cause="`+cause+`"} 1`)
	})

	mesh.Eventually("status names "+r.Name, func() bool {
		status, _ := mesh.TryStatus()
		return slices.ContainsFunc(status.GetWarnings(), func(w *iapmeshv1.Warning) bool {
			return strings.HasPrefix(w.Text, "node "+r.Config().Name+" is not ready") && strings.Contains(w.Text, says)
		})
	})
}

func rolloutOf(t *testing.T, mesh *nodetest.Mesh, at store.Revision) (rollout *iapmeshv1.Rollout) {
	t.Helper()
	err := mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		s, err := iapmeshv1.NewClusterServiceClient(conn).WatchRollout(ctx,
			&iapmeshv1.WatchRolloutRequest{Revision: state.RevisionProto(at)}, o...)
		if err == nil {
			var first *iapmeshv1.WatchRolloutResponse
			first, err = s.Recv()
			rollout = first.GetRollout()
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return rollout
}

func TestNodeRefusesRequestsWhenItCannotParseState(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	control, proxy := mesh.In("eu-west"), mesh.AddNode("px", "proxy")
	ana := proxy.SignIn("ana@example.com")

	wantRefusal := func(at store.Revision, cause, says string) {
		t.Helper()
		awaitProblem(mesh, proxy, cause, says)
		awaitProblem(mesh, control, cause, says)
		resp, err := ana.Try(proxy, nodetest.EchoHost, "/whoami")
		if err != nil || resp.StatusCode != http.StatusServiceUnavailable {
			t.Errorf("problem %s: got response %v and error %v, want 503", cause, resp, err)
		}
		if r := rolloutOf(t, mesh, at); r.InForce != 0 || r.Complete || !strings.Contains(r.Behind[0].Problem, says) {
			t.Errorf("problem %s: rollout = %v, want it incomplete, in force on no node, and naming the problem", cause, r)
		}
	}

	stream := proxy.Stream(ana)
	revocation := state.PutRevocation(&keyring.Revocation{Kind: "email", Value: "ana@example.com"})
	at := commitOffline(t, control, func(store.Reader) store.Txn { return store.Txn{Puts: []store.Entry{revocation}} })
	wantRefusal(at, "revocation", "a revocation of kind")
	select {
	case <-stream:
	case <-time.After(nodetest.Patience):
		t.Error("a stream stays open on the node that cannot parse the state, want it closed")
	}

	ref, spec := resource.Ref{Kind: "Zone", Name: "new"}, []byte(`{"kind":"Zone","name":"new","planet":"mars"}`)
	hash := resource.HashOf(ref, spec)
	at = commitOffline(t, control, func(store.Reader) store.Txn {
		return store.Txn{Deletes: []string{revocation.Key}, Puts: []store.Entry{
			state.PutBlob(hash, &iapmeshv1.Resource{Kind: ref.Kind, Name: ref.Name, Spec: spec}),
			state.PutManifest(&iapmeshv1.Manifest{
				Entries: []*iapmeshv1.ManifestEntry{{Kind: ref.Kind, Name: ref.Name, Hash: hash[:]}}})}}
	})
	wantRefusal(at, "configuration", "Zone/new: json: unknown field")

	// An administrator can replace the resource that the leader cannot parse.
	mesh.AwaitRollout(mesh.Apply(mesh.Configuration() + "\n---\nkind: Zone\nname: new\n"))
	proxy.EventuallyServes(ana)
}

func TestMissingRecipientGroupKeyIsNotRegenerated(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	control := mesh.In("eu-west")
	ana := control.SignIn("ana@example.com")

	path := state.RecipientGroupPath(keyring.GroupControl)
	var group store.Entry
	commitOffline(t, control, func(s store.Reader) store.Txn {
		group, _ = s.Get(t.Context(), path)
		return store.Txn{Deletes: []string{path}}
	})
	awaitProblem(mesh, control, "secrets", "this node cannot decrypt its secrets: secret control/")
	mesh.RotateSigningKeys() // by the time this returns, the leader has run its background tasks

	commitOffline(t, control, func(s store.Reader) store.Txn {
		if _, err := s.Get(t.Context(), path); err == nil {
			t.Error("the leader generated a new key for the control group, want the missing key left alone")
		}
		return store.Txn{Puts: []store.Entry{group}}
	})
	control.AwaitReady()
	mesh.AddNode("px", "proxy").EventuallyServes(ana) // a join succeeds, so the CA's key is still readable
}
