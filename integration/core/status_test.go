package core_test

import (
	"context"
	"crypto/tls"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/client"
	"github.com/iapmesh/iapmesh/cluster/profile"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// dialSharedName connects as grpcurl does, with standard TLS verification and no knowledge of node IDs.
func dialSharedName(t *testing.T, mesh *nodetest.Mesh, node *nodetest.Region) iapmeshv1.ClusterServiceClient {
	t.Helper()
	p := mesh.Profile()
	config := &tls.Config{RootCAs: must.Get(p.RootPool()), Certificates: []tls.Certificate{*must.Get(p.Credential())}}
	conn := must.Get(grpc.NewClient("passthrough:///"+node.API(), grpc.WithAuthority("control.iapmesh.internal"),
		grpc.WithTransportCredentials(credentials.NewTLS(config))))
	t.Cleanup(func() { conn.Close() })
	return iapmeshv1.NewClusterServiceClient(conn)
}

func TestStatusRPCReportsLeaderAndLiveNodesDuringFailover(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	content, err := mesh.Profile().Encode()
	must.Do(t, err)
	c, err := client.DialJSON(content)
	must.Do(t, err)
	defer c.Close()

	// statusMatchesMesh reports whether the status shows one leader, and exactly the running nodes as live.
	statusMatchesMesh := func() bool {
		got, err := c.Status(t.Context())
		leaders := 0
		for _, n := range got.GetNodes() {
			if n.Live != mesh.In(n.Node.Region).Running() {
				return false
			}
			if n.Leader && n.Live {
				leaders++
			}
		}
		return err == nil && len(got.GetNodes()) == 3 && leaders == 1
	}
	mesh.Eventually("the status shows three live nodes", statusMatchesMesh)

	anyNode := &iapmeshv1.GetStatusRequest{AnyNode: true}
	clients := map[string]iapmeshv1.ClusterServiceClient{}
	for _, node := range mesh.Regions() {
		id, api := node.Node().Id, dialSharedName(t, mesh, node)
		clients[node.Name] = api
		mesh.Eventually(node.Name+" returns the leader's status", func() bool {
			got, err := api.GetStatus(t.Context(), anyNode)
			return err == nil && got.Status.AnsweredBy == id && got.Status.Leader != "" && !got.Status.WithoutLeader
		})
	}
	mesh.Eventually("a follower refuses a request without any_node, and names the field", func() bool {
		_, err := clients[mesh.Follower().Name].GetStatus(t.Context(), &iapmeshv1.GetStatusRequest{})
		return status.Code(err) == codes.Unavailable && strings.Contains(err.Error(), "any_node")
	})

	mesh.Leader().Stop()
	mesh.OutlastSilence()
	mesh.Eventually("the status shows a new leader and the stopped node", statusMatchesMesh)

	survivor := mesh.Leader()
	watch := must.Get(clients[survivor.Name].WatchStatus(t.Context(), &iapmeshv1.WatchStatusRequest{Status: anyNode}))
	for _, node := range mesh.Regions() {
		if node != survivor && node.Running() {
			node.Stop()
		}
	}
	mesh.Eventually("the stream reports the loss of quorum", func() bool {
		return must.Get(watch.Recv()).Status.WithoutLeader
	})

	got := must.Get(c.StatusFromAnyNode(t.Context()))
	if !got.WithoutLeader || got.Leader != "" || len(got.Nodes) != 3 ||
		slices.ContainsFunc(got.Nodes, func(n *iapmeshv1.NodeStatus) bool { return n.Live || n.Leader }) ||
		len(got.Warnings) != 1 || got.Warnings[0].Kind != iapmeshv1.WarningKind_WARNING_KIND_NO_LEADER {
		t.Errorf("status without quorum = %v, want no leader, 3 nodes that are not live, and only the NO_LEADER warning",
			got)
	}
}

func TestGoClientCallsMeshWithFileOrJSONProfile(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "ana.json")
	mesh := nodetest.Start(t, "eu-west")
	mesh.In("eu-west").SignIn("ana@example.com") // the echo application verifies a real assertion with the client package

	p := mesh.Profile()
	p.ControlNodes = slices.Insert(p.ControlNodes, 0, "127.0.0.1:1") // a control node that is down
	if _, err := p.Save(path); err != nil {
		t.Fatal(err)
	}
	content, err := p.Encode()
	if err != nil {
		t.Fatal(err)
	}

	for name, dial := range map[string]func() (*client.Client, error){
		"file": func() (*client.Client, error) { return client.Dial(path) },
		"JSON": func() (*client.Client, error) { return client.DialJSON(content) },
	} {
		c, err := dial()
		if err != nil {
			t.Fatalf("%s: dial: %v", name, err)
		}
		defer c.Close()

		stream, err := iapmeshv1.NewClusterServiceClient(c.Conn()).WatchStatus(t.Context(),
			&iapmeshv1.WatchStatusRequest{})
		if err != nil {
			t.Fatalf("%s: WatchStatus: %v", name, err)
		}
		if got, err := stream.Recv(); err != nil || got.GetStatus().GetMeshId() != p.Mesh {
			t.Errorf("%s: first WatchStatus message = %v, %v; want a status with the profile's mesh ID", name, got, err)
		}
		if got, err := c.Status(t.Context()); err != nil || got.GetMeshId() != p.Mesh {
			t.Errorf("%s: Status = %v, %v; want a status with the profile's mesh ID", name, got, err)
		}

		_, err = iapmeshv1.NewKeyServiceClient(c.Conn()).GetKey(t.Context(), &iapmeshv1.GetKeyRequest{Key: "nothing"})
		if status.Code(err) != codes.NotFound {
			t.Errorf("%s: GetKey of an unknown key: got error %v, want NotFound", name, err)
		}

		err = c.Conn().Invoke(t.Context(), "/iapmesh.v1.LaterService/Get", &iapmeshv1.GetKeyRequest{},
			&iapmeshv1.GetKeyResponse{})
		if status.Code(err) != codes.Unimplemented {
			t.Errorf("%s: call of an RPC from a later release: got %s (%v), want Unimplemented", name, status.Code(err), err)
		}

		ended, cancel := context.WithCancel(t.Context())
		cancel()
		if _, err := c.Status(ended); status.Code(err) != codes.Canceled {
			t.Errorf("%s: Status with a canceled context: got %s (%v), want Canceled", name, status.Code(err), err)
		}

		ca, err := c.CA()
		if admin, expires := c.Admin(); err != nil || !ca.IsCA || admin != p.Name || !expires.After(mesh.Now()) {
			t.Errorf("%s: Admin = %s, expires %s, CA error = %v; want the profile's name, a future expiry and a CA certificate",
				name, admin, expires, err)
		}
	}

	if saved, err := profile.Load(path); err != nil || saved.Epoch() == 0 || len(saved.Learned) == 0 {
		t.Errorf("saved profile lacks the epoch or the control nodes that the client learned, want both (load error: %v)",
			err)
	}
}
