package doctor_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/doctor"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// testMesh is a mesh without a network. Its first node is the control node ctl.
type testMesh struct {
	t       *testing.T
	view    *state.View
	nodes   map[string]*doctor.Node // a nil entry is a node whose checks fail
	hanging string                  // a node that never accepts a connection
	stopped string                  // a node that refuses connections
	mesh    *doctor.Mesh
}

func (w *testMesh) Load() *state.View { return w.view }

// newTestMesh returns a mesh with a route for each host, and a proxy for each "REGION/NAME".
func newTestMesh(t *testing.T, hosts []string, proxies ...string) *testMesh {
	t.Helper()
	yaml := "kind: Settings\nname: mesh\nissuer: https://auth.localhost\nsign_in_host: auth.localhost\n"
	for i, host := range hosts {
		yaml += fmt.Sprintf("---\nkind: Route\nname: r%d\nhosts: [%q]\nupstreams: [{url: 'http://127.0.0.1:1'}]\n"+
			"allow: [{anyone: true}]\n", i, host)
	}

	docs, err := resource.Parse("mesh.yaml", []byte(yaml))
	must.Do(t, err)
	config, err := resource.Compile(docs, nil)
	must.Do(t, err)

	w := &testMesh{t: t, nodes: map[string]*doctor.Node{}}
	contents := keyring.Contents{Nodes: map[string]*keyring.Node{}}
	for i, both := range append([]string{"eu/ctl"}, proxies...) {
		region, name, _ := strings.Cut(both, "/")
		record := &keyring.Node{ID: name, Name: name, Region: region, State: keyring.NodeActive,
			Roles: []keyring.Role{keyring.RoleControl, keyring.RoleAggregator}, CertExpiresAt: time.Now().Add(24 * time.Hour)}
		n := &doctor.Node{Views: w, Hosts: &doctor.Hosts{NodeID: name}, Now: time.Now,
			Caller:         func(context.Context) (string, error) { return "ctl", nil },
			Unready:        func() []string { return nil },
			StoreTrouble:   func() string { return "" },
			DialAggregator: func(context.Context, *keyring.Node) error { return nil },
			LookupHost:     func(context.Context, string) ([]string, error) { return []string{"192.0.2.1"}, nil },
		}
		if i > 0 {
			record.Roles = []keyring.Role{keyring.RoleProxy}
			n.Hosts.Users, n.Targets = oneFile{}, func() []*proxy.Target { return nil }
		}
		contents.Nodes[name], w.nodes[name] = record, n
	}

	w.view = &state.View{Keyring: keyring.NewSnapshot(revision.Revision{}, contents), Config: config}
	w.mesh = &doctor.Mesh{NodeID: "ctl", Views: w, Dial: w.dial, Now: time.Now}
	return w
}

// oneFile serves the same certificate for every name.
type oneFile struct{ *tls.Certificate }

func (oneFile) Alternatives(string) []*keypair.Pair       { return nil }
func (f oneFile) Shown(string) (*tls.Certificate, string) { return f.Certificate, "apps.crt" }
func (f oneFile) Names() []string {
	if f.Certificate == nil {
		return nil
	}
	return f.Leaf.DNSNames
}

func (w *testMesh) dial(n *keyring.Node) (*grpc.ClientConn, error) {
	requireCodes := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		resp, err := next(ctx, req)
		for _, c := range resp.(interface{ GetChecks() []*iapmeshv1.Check }).GetChecks() {
			if c.Code == "" {
				w.t.Errorf("check has no code: %v", c)
			}
		}
		return resp, err
	}

	listener, server := bufconn.Listen(1<<20), grpc.NewServer(grpc.UnaryInterceptor(requireCodes))
	if node := w.nodes[n.ID]; node != nil {
		iapmeshv1.RegisterNodeCheckServiceServer(server, node)
	}
	if n.ID != w.hanging {
		go func() { _ = server.Serve(listener) }()
	}
	w.t.Cleanup(server.Stop)

	return grpc.NewClient("passthrough:///"+n.ID, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			if n.ID == w.stopped {
				return nil, &net.OpError{Op: "dial", Net: "tcp", Err: syscall.ECONNREFUSED}
			}
			return listener.DialContext(ctx)
		}))
}

// diagnose runs all checks, and returns one line per check in the form "RESULT area object [nodes] cause".
func (w *testMesh) diagnose() []string {
	w.t.Helper()
	resp, err := w.mesh.Diagnose(w.t.Context(), nil)
	if err != nil {
		w.t.Errorf("Diagnose failed: %v", err)
	}
	return formatChecks(w.t, resp.GetChecks())
}

func formatChecks(t *testing.T, checks []*iapmeshv1.Check) (out []string) {
	t.Helper()
	for _, c := range checks {
		out = append(out, fmt.Sprintf("%s %s %s %v %s", strings.TrimPrefix(c.Result.String(), "CHECK_RESULT_"), c.Area,
			c.Object, c.Nodes, c.Cause))
		if c.Code == "" || c.Object == "" || c.Cause == "" || (c.Remedy == "") != (c.Result == iapmeshv1.CheckResult_CHECK_RESULT_OK) {
			t.Errorf("check %v is incomplete, want a code, an object, a cause, and a remedy unless it is OK", c)
		}
	}
	return out
}

func countWithPrefix(lines []string, prefix string) int {
	return len(slices.DeleteFunc(slices.Clone(lines), func(l string) bool { return !strings.HasPrefix(l, prefix) }))
}

// wantChecks checks that exactly one line starts with each prefix.
func wantChecks(t *testing.T, lines []string, prefixes ...string) {
	t.Helper()
	for _, prefix := range prefixes {
		if countWithPrefix(lines, prefix) != 1 {
			t.Errorf("want exactly one check that starts with %q, got:\n%.5000s", prefix, strings.Join(lines, "\n"))
		}
	}
}
