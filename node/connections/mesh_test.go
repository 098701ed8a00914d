package connections_test

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/connections"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	v1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const id = "6f1c0e5ab2d94c7788a3f0d1e2b4c596"

// testMesh has the control node ctl and fake proxies whose responses the test sets. A proxy whose name
// starts with "hangs" never responds, and the proxy named "broken" returns an error.
type testMesh struct {
	t       *testing.T
	view    *state.View
	mesh    *connections.Mesh
	proxies map[string]*proxy

	mu    sync.Mutex
	dials int
	steps []string
}

type proxy struct {
	v1.UnimplementedNodeConnectionServiceServer
	*testMesh
	name        string
	connections []*v1.Connection
	gone, stuck bool // how the proxy reacts to EndNodeConnection: the connection is not found, or the call hangs
	clean       bool
}

func (p *proxy) ListNodeConnections(context.Context, *v1.ListNodeConnectionsRequest) (*v1.ListNodeConnectionsResponse, error) {
	return &v1.ListNodeConnectionsResponse{Connections: p.connections}, nil
}

func (p *proxy) EndNodeConnection(ctx context.Context, r *v1.EndNodeConnectionRequest) (*v1.EndNodeConnectionResponse, error) {
	p.step("%s %s later=%t", p.name, r.By, r.Later)
	if p.stuck {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return &v1.EndNodeConnectionResponse{Found: !p.gone, ClosedCleanly: p.clean}, nil
}

func (w *testMesh) step(format string, args ...any) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.steps = append(w.steps, fmt.Sprintf(format, args...))
}

func (w *testMesh) Load() *state.View { return w.view }

func newTestMesh(t *testing.T, proxies ...string) *testMesh {
	w := &testMesh{t: t, proxies: map[string]*proxy{}}
	nodes := map[string]*keyring.Node{
		"ctl":     {ID: "ctl", Name: "ctl", State: keyring.NodeActive, Roles: []keyring.Role{keyring.RoleControl}},
		"revoked": {ID: "revoked", State: keyring.NodeRevoked, Roles: []keyring.Role{keyring.RoleControl, keyring.RoleProxy}},
	}
	for _, name := range proxies {
		nodes[name] = &keyring.Node{ID: name, Name: name, Region: "eu", State: keyring.NodeActive,
			Roles: []keyring.Role{keyring.RoleProxy}, Silent: strings.HasPrefix(name, "hangs")}
		w.proxies[name] = &proxy{testMesh: w, name: name}
	}
	w.view = &state.View{Keyring: keyring.NewSnapshot(revision.Revision{}, keyring.Contents{Nodes: nodes})}
	w.mesh = connections.NewMesh(connections.Config{Views: w, Dial: w.dial,
		Note: func(_ context.Context, a action.Action, by, _ string, detail map[string]string) {
			w.step("record %s by %s: %s", a.Row().Name, by, detail["reason"])
		}})
	return w
}

func (w *testMesh) dial(n *keyring.Node) (*grpc.ClientConn, error) {
	w.mu.Lock()
	w.dials++
	w.mu.Unlock()
	connect := func(ctx context.Context, _ string) (net.Conn, error) {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	if !strings.HasPrefix(n.ID, "hangs") {
		listener, server := bufconn.Listen(64<<10), grpc.NewServer()
		if n.ID != "broken" {
			v1.RegisterNodeConnectionServiceServer(server, w.proxies[n.ID])
		}
		go func() { _ = server.Serve(listener) }()
		w.t.Cleanup(server.Stop)
		connect = func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) }
	}
	return grpc.NewClient("passthrough:///"+n.ID, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(connect))
}

func (w *testMesh) list() *v1.ListConnectionsResponse {
	w.t.Helper()
	resp, err := w.mesh.ListConnections(w.t.Context(), nil)
	if err != nil {
		w.t.Fatal(err)
	}
	return resp
}

// relay sets up one connection that the proxy near relays to the proxy far.
func (w *testMesh) relay() {
	w.proxies["near"].connections = []*v1.Connection{{Id: id}}
	w.proxies["far"].connections = []*v1.Connection{{Id: id, FromNodeId: "near", AtServer: true, Account: "deploy"}}
}

func TestRelayedConnectionIsListedOnce(t *testing.T) {
	t.Parallel()
	w := newTestMesh(t, "near", "far", "stolen")
	w.relay()
	if resp := w.list(); !resp.Complete || len(resp.Connections) != 1 || resp.Connections[0].Node != "far" {
		t.Errorf("ListConnections = %v, want a complete list with one connection, on far", resp)
	}

	w.proxies["stolen"].connections = []*v1.Connection{{Id: id, FromNodeId: "far", AtServer: true}}
	if resp := w.list(); !slices.ContainsFunc(resp.Connections, func(c *v1.Connection) bool { return c.Node == "far" }) {
		t.Errorf("ListConnections = %v, want far's connection listed even though another proxy claims to serve it", resp)
	}

	w.proxies["far"].connections, w.proxies["stolen"].connections = nil, nil
	if resp := w.list(); len(resp.Connections) != 1 || resp.Connections[0].Node != "near" {
		t.Errorf("ListConnections with only the relay = %v, want one connection, on near", resp)
	}
}

func TestListReportsUnresponsiveProxiesBeforeDeadline(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		names := []string{"broken", "well"}
		for i := range 1000 {
			names = append(names, fmt.Sprintf("hangs-%04d", i))
		}
		w, began := newTestMesh(t, names...), time.Now()
		w.proxies["well"].connections = []*v1.Connection{{Id: id}}

		time.AfterFunc(time.Second, func() {
			w.mu.Lock()
			defer w.mu.Unlock()
			if w.dials != 256+2 {
				t.Errorf("%d proxies were dialed in the first second, want 258: 256 concurrent calls plus the two that responded",
					w.dials)
			}
		})

		resp := w.list()
		reasons := map[string]int{}
		for _, n := range resp.Unanswered {
			reasons[n.Reason]++
		}
		if resp.Complete || len(resp.Connections) != 1 || time.Since(began) != 8*time.Second ||
			reasons["unknown service iapmesh.v1.NodeConnectionService"] != 1 || reasons["it did not respond in time"] != 3*256 ||
			reasons["timed out before it was queried"] != 1000-3*256 {
			t.Errorf("after %s: connections = %v, complete = %t, unanswered by reason = %v; want 8s, one connection, incomplete, and 1 failed, 768 timed out and 232 not queried",
				time.Since(began), resp.Connections, resp.Complete, reasons)
		}
	})
}

// The test uses virtual time, because on a busy machine 11,000 connections can take longer than the timeout
// for a proxy.
func TestListSanitizesAndTruncatesProxyResponses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, testListSanitizesAndTruncates)
}

func testListSanitizesAndTruncates(t *testing.T) {
	w := newTestMesh(t, strings.Fields("a b c d e f g h i j k")...)
	w.proxies["a"].connections = []*v1.Connection{{Id: "\x1b[2J", Email: strings.Repeat("ü", 5000), Server: "a\u202eb\n",
		Node: "b", NodeId: "b", Region: "us", StartedAt: &timestamppb.Timestamp{Seconds: 1 << 60}}}

	resp := w.list()
	c := resp.Connections[0]
	if _, err := protojson.Marshal(resp); err != nil || c.Id != "\uFFFD[2J" || len(c.Email) > 320 ||
		c.Server != "a\uFFFDb\uFFFD" || c.Node+c.NodeId+c.Region != "aaeu" {
		t.Errorf("connection = %v, marshal error = %v; want control characters replaced, the email truncated, and the node and region of the responding proxy",
			c, err)
	}

	w.proxies["a"].connections = slices.Repeat([]*v1.Connection{{}}, 1001)
	if resp = w.list(); resp.Complete || !resp.Truncated || len(resp.Connections) != 1000 {
		t.Errorf("1001 connections on one proxy: %d listed, complete = %t; want 1000 and incomplete",
			len(resp.Connections), resp.Complete)
	}

	for _, p := range w.proxies {
		p.connections = slices.Repeat([]*v1.Connection{{}}, 1000)
	}
	if resp = w.list(); resp.Complete || !resp.Truncated || len(resp.Connections) != 10_000 {
		t.Errorf("11,000 connections in total: %d listed, complete = %t; want 10000 and incomplete",
			len(resp.Connections), resp.Complete)
	}
}

func TestEndConnectionResolvesIDAndAuditsBeforeClosing(t *testing.T) {
	t.Parallel()
	all := []string{"record connection.end by admin/eve: why", "near admin/eve later=true", "far admin/eve later=false",
		"near admin/eve later=false"}
	twin := func(near, _ *proxy) {
		near.connections = append(near.connections, &v1.Connection{Id: id[:31] + "0"}, &v1.Connection{Id: id + "0"})
	}

	for name, tc := range map[string]struct {
		third, id, reason string
		change            func(near, far *proxy)
		want              string
		steps             []string
	}{
		"confirmed":                 {"idle", id, "why", nil, "[far near]", all},
		"beside a failure":          {"broken", id, "why", nil, "[far near] 1 ", all},
		"not confirmed":             {"idle", id, "why", func(_, far *proxy) { far.stuck = true }, "may still be open: far has not", all},
		"by itself":                 {"idle", id, "why", func(near, far *proxy) { near.gone, far.gone = true, true }, "has already ended", all},
		"unknown":                   {"idle", "0" + id[1:], "why", nil, "no connection 0", nil},
		"perhaps":                   {"hangs", "0" + id[1:], "why", nil, "a proxy that did not respond: hangs", nil},
		"a prefix":                  {"idle", "6F1C0E5A", "why", nil, "[far near]", all},
		"too short":                 {"idle", id[:7], "why", nil, "not a connection ID", nil},
		"a prefix beside a failure": {"broken", id[:8], "why", nil, "was found has the ID " + id, nil},
		"ambiguous":                 {"idle", id[:8], "why", twin, "several connection IDs begin", nil},
		"beside a twin":             {"idle", id, "why", twin, "[far near]", all},
		"no id":                     {"idle", "", "why", nil, "not a connection ID", nil},
		"no reason":                 {"idle", id, " ", nil, "a reason is required", nil},
		"long reason":               {"idle", id, strings.Repeat("a", 201), nil, "longer than 200", nil},
		"escape code":               {"idle", id, "\x1b[2J", nil, "control characters", nil},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				w := newTestMesh(t, "near", "far", tc.third)
				w.relay()
				if tc.change != nil {
					tc.change(w.proxies["near"], w.proxies["far"])
				}

				resp, err := w.mesh.EndConnection(txn.WithCaller(t.Context(), "admin/eve"),
					&v1.EndConnectionRequest{Id: tc.id, Reason: tc.reason})
				got := fmt.Sprint(resp.GetConfirmedBy(), len(resp.GetUnanswered()), err)
				if !strings.Contains(got, tc.want) || !slices.Equal(w.steps, tc.steps) || fault.Is(err, fault.Unavailable) {
					t.Errorf("EndConnection = %s after steps %q, want %q after steps %q", got, w.steps, tc.want, tc.steps)
				}
			})
		})
	}
}

func TestOnlyControlNodesMayListOrEndProxyConnections(t *testing.T) {
	t.Parallel()
	w := newTestMesh(t, "proxy")
	for _, caller := range []string{"ctl", "proxy", "revoked", "unknown"} {
		n := &connections.Node{Views: w, Caller: func(context.Context) (string, error) { return caller, nil }}
		_, listed := n.ListNodeConnections(t.Context(), &v1.ListNodeConnectionsRequest{})
		_, ended := n.EndNodeConnection(t.Context(), &v1.EndNodeConnectionRequest{Id: id, Reason: "why"})
		for _, err := range []error{listed, ended} {
			if caller == "ctl" && err != nil || caller != "ctl" && !fault.Is(err, fault.Denied) {
				t.Errorf("caller %s: got error %v, want success only for ctl and Denied otherwise", caller, err)
			}
		}
	}
}

func TestEndConnectionReportsIfStatementMayStillRun(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		protocol      string
		clean, mayRun bool
	}{{"mysql", true, false}, {"mysql", false, true}, {"postgres", false, true}, {"ssh", false, false}} {
		synctest.Test(t, func(t *testing.T) {
			w := newTestMesh(t, "near", "far")
			w.relay()
			far := w.proxies["far"]
			far.connections[0].Protocol, far.clean = tc.protocol, tc.clean
			w.proxies["near"].clean = !tc.clean // the relay cannot know this, so its answer must be ignored

			resp, err := w.mesh.EndConnection(t.Context(), &v1.EndConnectionRequest{Id: id, Reason: "why"})
			if err != nil || resp.StatementMayRun != tc.mayRun {
				t.Errorf("case %+v: EndConnection = %v, %v; want StatementMayRun = %v", tc, resp, err, tc.mayRun)
			}
		})
	}
}
