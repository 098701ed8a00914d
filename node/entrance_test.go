package node_test

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/entrance"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/nodetest"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestEntranceInNodeYAML(t *testing.T) {
	t.Parallel()
	for more, want := range map[string]string{
		"dial_out: true\nentrance: sites.example.com":         "",
		"dial_out: true\nentrance: '[2001:db8::1]:8443'":      "",
		"dial_out: true\nentrance: https://sites.example.com": "want a host name",
		"dial_out: true\nentrance: '*.example.com'":           "want a host name",
		"dial_out: true\nentrance: sites.example.com:0":       "want a host name",
		"entrance: sites.example.com":                         "only a proxy with dial_out",
	} {
		c, err := node.ReadConfig("node.yaml", strings.NewReader("name: a\nregion: plant\n"+more))
		if err != nil {
			t.Fatal(err)
		}
		if err := c.Validate(); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", more, err, want)
		}
	}
}

func TestEntranceInSettings(t *testing.T) {
	t.Parallel()
	for name, valid := range map[string]bool{"sites.example.com": true, "sites.example.com:443": true,
		"https://sites.example.com": false, "0.0.0.0:443": false} {
		_, err := resource.Parse("mesh.yaml", []byte("{kind: Settings, name: mesh, issuer: 'https://a.example.com', "+
			"sign_in_host: a.example.com, entrance: '"+name+"'}"))
		if (err == nil) != valid {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// withEntrance is the mesh's configuration with the entrance on, and the applications in the region plant.
func withEntrance(mesh *nodetest.Mesh, name string) string {
	return strings.NewReplacer("name: mesh\n", "name: mesh\nentrance: "+name+"\n",
		"upstreams: [{", "upstreams: [{region: plant, ").Replace(mesh.Configuration())
}

// joinConns passes bytes until one side ends.
func joinConns(a, b net.Conn) {
	go func() {
		_, _ = io.Copy(a, b)
		a.Close()
	}()
	_, _ = io.Copy(b, a)
	b.Close()
}

// behindBalancer returns how a load balancer at 127.0.0.9 connects to a proxy for a client.
func behindBalancer(r *nodetest.Region) func(client string) (net.Conn, error) {
	r.Stop()
	r.Configure(func(c *node.Config) { c.Listen.ProxyProtocol = []string{"127.0.0.9/32"} })
	r.Start()
	r.AwaitReady()
	balancer, backend := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 9)}}, r.Config().Listen.Proxy
	return func(client string) (net.Conn, error) {
		c, err := balancer.Dial("tcp", backend)
		if err == nil {
			fmt.Fprintf(c, "PROXY TCP4 %s 192.0.2.1 50000 443\r\n", client)
		}
		return c, err
	}
}

// startWayOut is an HTTP proxy for sites.test:443, and the load balancer behind it. That one names
// 203.0.113.7 as the client, and takes the first proxy that accepts.
func startWayOut(t *testing.T, proxies ...*nodetest.Region) (url string) {
	var backends []func(string) (net.Conn, error)
	for _, r := range proxies {
		backends = append(backends, behindBalancer(r))
	}
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodConnect || r.Host != "sites.test:443" {
			t.Errorf("the HTTP proxy got %s %s", r.Method, r.Host)
			return
		}
		for _, backend := range backends {
			to, err := backend("203.0.113.7")
			if err != nil {
				continue
			}
			from, _, _ := http.NewResponseController(w).Hijack()
			fmt.Fprint(from, "HTTP/1.1 200 OK\r\n\r\n")
			joinConns(from, to)
			return
		}
		w.WriteHeader(http.StatusServiceUnavailable)
	}))
	t.Cleanup(s.Close)
	return s.URL
}

func TestASiteNeedsOneName(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	eu, first, second := mesh.In("eu-west"), mesh.AddNode("first", "proxy"), mesh.AddNode("second", "proxy")
	way := startWayOut(t, first, second)
	env := node.Env{Getenv: func(name string) string { return map[string]string{"HTTPS_PROXY": way}[name] }}
	check := func(pin [32]byte) error { return node.CheckEntrance(t.Context(), "sites.test", pin, env) }
	if err := check(mesh.BootstrapPin()); err == nil || !strings.Contains(err.Error(), "it is off") {
		t.Errorf("before Settings name it: %v", err)
	}
	key := mesh.IssueKey("plant", func(r *iapmeshv1.IssueKeyRequest) {
		r.Private, r.Grants, r.Regions, r.RouteSelector = true, nil, []string{"plant"}, "echo"
		r.SourceCidrs = []string{"203.0.113.0/24"}
	})
	config := withEntrance(mesh, eu.Config().Listen.Proxy) // a site may know another name
	mesh.Apply(config)
	if used := mesh.Status().Compatibility.String(); !strings.Contains(used, `"entrance"`) {
		t.Errorf("the feature is not in use: %s", used)
	}
	if right, other := check(mesh.BootstrapPin()), check([32]byte{1}); right != nil || other == nil {
		t.Errorf("with a key of this mesh: %v; of another: %v", right, other)
	}

	plant := mesh.AddNodeWith("plant", nodetest.NodeOptions{Key: key, DialOut: true, Entrance: "sites.test",
		HTTPSProxy: way})
	ana := eu.SignIn("ana@example.com")
	for _, region := range []*nodetest.Region{eu, first, second} {
		if echo := region.EventuallyServes(ana); echo.ServedBy != "plant" {
			t.Errorf("%s: a node of region %q has connected to the application", region.Name, echo.ServedBy)
		}
	}
	mesh.Eventually("the aggregator has the site's decision, and its join with its address", func() bool {
		var decision, join bool
		for _, r := range mesh.Records(&iapmeshv1.QueryRequest{}) {
			d := decided(t, r)
			decision = decision || d.Region == "plant" && d.Detail["from_node"] != ""
			join = join || d.Detail["name"] == "plant-1" && d.Detail["source"] == "203.0.113.7"
		}
		return decision && join
	})
	if got := mesh.Node("plant-1").Report.GetDialOut().GetEntrance(); got != "sites.test:443" {
		t.Errorf("it reports the entrance %q", got)
	}
	if got := first.Metrics(); !regexp.MustCompile(`iapmesh_entrance_connections\{caller="site"\} [1-9]`).MatchString(got) {
		t.Error("the proxy at the entrance counts no connection of a site")
	}
	mesh.Eventually("doctor has checked the entrance from the site", func() bool {
		return slices.ContainsFunc(diagnose(t, mesh), func(c *iapmeshv1.Check) bool {
			return c.Object == "entrance sites.test:443" && c.Result == iapmeshv1.CheckResult_CHECK_RESULT_OK
		})
	})

	// A request passes through the first proxy when that one stops. It ends once the site has moved.
	arrived, release := make(chan struct{}), make(chan struct{})
	var calls atomic.Int32
	slow := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPost && calls.Add(1) == 1 {
			close(arrived)
			<-release
		}
	}))
	defer slow.Close()
	free := sync.OnceFunc(func() { close(release) })
	defer free()
	mesh.Apply(regexp.MustCompile(`url: http[^}]*`).ReplaceAllString(config, "url: "+slow.URL))
	var running sync.WaitGroup
	running.Go(func() {
		req, _ := http.NewRequest(http.MethodPost, eu.URL(nodetest.EchoHost, "/"), nil)
		resp, err := ana.Client(func(context.Context) (net.Conn, error) {
			return net.Dial("tcp", eu.Config().Listen.Proxy)
		}).Do(req)
		if err != nil || resp.StatusCode != http.StatusOK {
			t.Errorf("the request that passed through the proxy: %v, %v", resp, err)
		}
	})
	<-arrived
	running.Go(first.Stop)
	mesh.Eventually("the site has come to the second proxy", func() bool {
		return strings.Contains(second.Metrics(), `iapmesh_entrance_connections{caller="site"}`)
	})
	free()
	running.Wait()
	if calls.Load() != 1 {
		t.Errorf("the application got the request %d times", calls.Load())
	}
	mesh.ApplyWithoutWaiting(config) // for the proxy that has stopped

	mesh.RotateAuthority()
	plant.Stop()
	plant.Start()
	plant.AwaitReport()
	eu.EventuallyServes(ana)

	plant.Stop()
	if err := plant.Leave(t.Context()); err != nil {
		t.Errorf("leave: %v", err)
	}
}

// warningsOf returns those of a dry run.
func warningsOf(t *testing.T, mesh *nodetest.Mesh, yaml string) (warnings string) {
	t.Helper()
	docs, err := resource.Parse("mesh.yaml", []byte(yaml))
	req := &iapmeshv1.ApplyRequest{DryRun: true}
	for _, d := range docs {
		req.Resources = append(req.Resources, &iapmeshv1.Resource{Kind: d.Ref().Kind, Name: d.Ref().Name, Spec: d.JSON})
	}
	err = errors.Join(err, mesh.Try(func(ctx context.Context, c grpc.ClientConnInterface, o ...grpc.CallOption) error {
		resp, err := iapmeshv1.NewConfigServiceClient(c).Apply(ctx, req, o...)
		warnings = strings.Join(resp.GetWarnings(), "\n")
		return err
	}))
	if err != nil {
		t.Fatal(err)
	}
	return warnings
}

func TestSwitchingTheEntranceOffEndsItsConnections(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	eu := mesh.In("eu-west")
	name := eu.Config().Listen.Proxy
	config := withEntrance(mesh, name)
	for address, want := range map[string]iapmeshv1.CheckResult{name: iapmeshv1.CheckResult_CHECK_RESULT_OK,
		mesh.Serve(nil).Listener.Addr().String(): iapmeshv1.CheckResult_CHECK_RESULT_FINDING,
		nodetest.Addresses(t)():                  iapmeshv1.CheckResult_CHECK_RESULT_NOT_CHECKED} {
		mesh.Apply(withEntrance(mesh, address))
		mesh.Eventually(fmt.Sprintf("doctor says %s before there is a site", want), func() bool {
			return slices.ContainsFunc(diagnose(t, mesh), func(c *iapmeshv1.Check) bool {
				return c.Object == "entrance "+address && c.Result == want
			})
		})
	}
	mesh.Apply(config)
	mesh.AddNodeWith("plant", nodetest.NodeOptions{DialOut: true, Entrance: name})
	ana := eu.SignIn("ana@example.com")
	eu.EventuallyServes(ana)
	stream := eu.Stream(ana)
	without := strings.Replace(config, "entrance: "+name+"\n", "", 1)
	for yaml, warns := range map[string]bool{config: false, without: true} {
		if got := warningsOf(t, mesh, yaml); strings.Contains(got, "These dial out: plant") != warns {
			t.Errorf("want a warning of the site only without the entrance: %q", got)
		}
	}
	mesh.ApplyWithoutWaiting(without)
	select {
	case <-stream:
	case <-time.After(nodetest.Patience):
		t.Error("the stream goes on")
	}
}

func TestRateLimitsAtTheEntranceCountEachCaller(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	front := mesh.AddNode("front", "proxy")
	balance, name := behindBalancer(front), front.Config().Listen.Proxy
	mesh.Apply(withEntrance(mesh, name))
	from := func(address string) (locate func() error) {
		client, err := entrance.NewClient(entrance.ClientConfig{Address: name,
			NetDial: func(context.Context, string, string) (net.Conn, error) { return balance(address) }})
		if err != nil {
			t.Fatal(err)
		}
		c, err := peer.Pinned{Pin: mesh.BootstrapPin(), Via: client.Dial}.Dial(t.Context(), name)
		if err != nil {
			t.Fatal(err)
		}
		conn, _ := grpc.NewClient("passthrough:///x", c.DialOptions()...)
		t.Cleanup(func() { conn.Close() })
		return func() error {
			_, err := iapmeshv1.NewEnrollServiceClient(conn).Locate(t.Context(), &iapmeshv1.LocateRequest{})
			return err
		}
	}
	eager := from("203.0.113.7")
	var err error
	for i := 0; i < 1000 && err == nil; i++ {
		err = eager()
	}
	if err == nil || !strings.Contains(err.Error(), "too many attempts") {
		t.Fatalf("a caller that asks without a pause: %v", err)
	}
	other := from("198.51.100.7")
	for i := range 20 { // the whole burst
		if err := other(); err != nil {
			t.Fatalf("call %d of another caller at the same proxy: %v", i+1, err)
		}
	}
}

// neededBySites is what the entrance may accept. A new protocol or method is refused until it is here, too.
var neededBySites = map[string][]string{
	peer.ProtoJoin: {"EnrollService/Join", "EnrollService/Locate", "EnrollService/MembershipStatus",
		"JoinCheckService/CheckJoin", "RestorationService/AnnounceRestore", "RestorationService/ReportDenials"},
	peer.ProtoMesh: {"MeshService/Confirm", "MeshService/Follow", "MeshService/Report", "MeshService/Renew",
		"MeshService/AnnounceSigningKey", "MeshService/RenewSession", "MeshService/Leave",
		"MeshService/ProposeSuccessor", "MeshService/CompleteRotation"},
	peer.ProtoAudit:   {"AuditIngestService/Ship"},
	peer.ProtoReverse: nil,
}

func allProtocols(t *testing.T) (all []string) {
	files, _ := filepath.Glob("../cluster/peer/*.go")
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range regexp.MustCompile(`\bProto\w+ += "(.+?)"`).FindAllSubmatch(text, -1) {
			all = append(all, string(m[1]))
		}
	}
	if !slices.Contains(all, peer.ProtoRaft) || !slices.Contains(all, peer.ProtoAdmin) {
		t.Fatalf("protocols: %q", all)
	}
	return all
}

func allMethods() (all []string) {
	protoregistry.GlobalFiles.RangeFiles(func(f protoreflect.FileDescriptor) bool {
		for i := range f.Services().Len() {
			s := f.Services().Get(i)
			for j := range s.Methods().Len() {
				all = append(all, fmt.Sprintf("/%s/%s", s.FullName(), s.Methods().Get(j).Name()))
			}
		}
		return true
	})
	return all
}

// callEmpty returns the first answer to an empty request.
func callEmpty(ctx context.Context, conn *grpc.ClientConn, method string) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
	if err != nil {
		return err
	}
	_ = stream.SendMsg(&emptypb.Empty{})
	_ = stream.CloseSend()
	return stream.RecvMsg(&emptypb.Empty{})
}

func notForEntrance(err error) bool {
	return err != nil && strings.Contains(err.Error(), peer.ErrNotForEntrance.Error())
}

func TestTheEntranceAcceptsOnlyWhatASiteNeeds(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	eu, us := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy")
	private := mesh.AddNodeWith("vpn", nodetest.NodeOptions{Key: mesh.IssuePrivateKey("vpn", "echo")})
	name, control := eu.Config().Listen.Proxy, eu.NodeID()
	mesh.Apply(withEntrance(mesh, name))
	plant := mesh.AddNodeWith("plant", nodetest.NodeOptions{DialOut: true, Entrance: name})
	plant.Stop()
	client, err := entrance.NewClient(entrance.ClientConfig{Address: name})
	if err != nil {
		t.Fatal(err)
	}
	as := func(r *nodetest.Region, via peer.Via) (*identity.Identity, *peer.Dialer) {
		c := r.Config()
		id, err := identity.Read(t.Context(), c.SealedDirectory())
		if err != nil {
			t.Fatal(err)
		}
		d, err := id.Dialer(peer.DialConfig{Via: via, Timeout: nodetest.Patience})
		if err != nil {
			t.Fatal(err)
		}
		return id, d
	}

	for _, caller := range []*nodetest.Region{plant, eu, us, private} {
		_, d := as(caller, client.Dial)
		for _, proto := range allProtocols(t) {
			_, needed := neededBySites[proto]
			c, err := d.Dial(t.Context(), proto, control, "")
			if (err == nil) != needed {
				t.Fatalf("%s, %s: %v", caller.Name, proto, err)
			}
			if err != nil {
				continue
			}
			_, err = c.Read(make([]byte, 1)) // the server speaks first in each of these, or refuses the certificate
			if (err == nil) != (caller == plant || proto == peer.ProtoJoin) {
				t.Errorf("%s, %s: %v", caller.Name, proto, err)
			}
			c.Close()
		}
	}

	_, site := as(plant, client.Dial)
	for _, proto := range []string{peer.ProtoJoin, peer.ProtoAudit, peer.ProtoMesh} {
		conn, err := grpc.NewClient("passthrough:///x", site.DialOptions(proto, control)...)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		for _, method := range allMethods() {
			if strings.HasSuffix(method, "MeshService/Leave") && proto == peer.ProtoMesh {
				continue // TestASiteNeedsOneName calls it
			}
			err := callEmpty(t.Context(), conn, method)
			refused := notForEntrance(err) || status.Code(err) == codes.Unimplemented
			if refused == slices.Contains(neededBySites[proto], strings.TrimPrefix(method, "/iapmesh.v1.")) {
				t.Errorf("%s, %s: %v", proto, method, err)
			}
		}
		if proto == peer.ProtoJoin {
			resp, err := iapmeshv1.NewEnrollServiceClient(conn).Locate(t.Context(), &iapmeshv1.LocateRequest{})
			if err != nil || strings.Contains(resp.String(), eu.API()) {
				t.Errorf("locate: %v, %v", resp, err)
			}
		}
	}

	// Who has no certificate gets no answer for a node that does not dial out.
	id, d := as(us, client.Dial)
	c, err := d.Dial(t.Context(), peer.ProtoJoin, control, "")
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := enroll.MembershipStatus(t.Context(), c, id.NodeID, id.NodeKey()); !notForEntrance(err) {
		t.Errorf("the status of a public proxy: %v", err)
	}
	if c, err = d.Dial(t.Context(), peer.ProtoJoin, control, ""); err != nil {
		t.Fatal(err)
	}
	conn, _ := grpc.NewClient("passthrough:///x", c.DialOptions()...)
	defer conn.Close()
	ekm, _ := new(c.ConnectionState()).ExportKeyingMaterial(enroll.ExporterLabel, nil, 32)
	body, _ := proto.Marshal(&iapmeshv1.DenialReport{NodeId: id.NodeID})
	signature, _ := keyring.SignDenialReport(id.NodeKey(), [32]byte(ekm), body)
	if _, err := iapmeshv1.NewRestorationServiceClient(conn).ReportDenials(t.Context(),
		&iapmeshv1.ReportDenialsRequest{Body: body, Signature: signature}); !notForEntrance(err) {
		t.Errorf("the denials of a public proxy: %v", err)
	}
	secret, err := keyring.ParseSecret(mesh.BootstrapKey())
	if err != nil {
		t.Fatal(err)
	}
	_, nodeKey, _ := ed25519.GenerateKey(nil)
	_, sessionKey, _ := ed25519.GenerateKey(nil)
	joinID := [16]byte{1}
	join := func(role iapmeshv1.Role, at *iapmeshv1.Addresses) error {
		member, _ := id.Member()
		_, err := enroll.Join(t.Context(), enroll.Request{Addresses: []string{name}, Secret: secret,
			JoinID: joinID, NodeKey: nodeKey, SessionKey: sessionKey, SealingKey: member.Key.PublicKey(),
			Name: "new-1", Region: "new", Roles: []iapmeshv1.Role{role}, Advertise: at,
			Logger: slog.New(slog.DiscardHandler),
			Pinned: func(pin [32]byte) peer.Pinned { return peer.Pinned{Pin: pin, Via: client.Dial} }})
		return err
	}
	if err := join(iapmeshv1.Role_ROLE_PROXY, &iapmeshv1.Addresses{Mesh: "127.0.0.1:1"}); !notForEntrance(err) {
		t.Errorf("the join of a proxy without dial_out: %v", err)
	}
	if err := join(iapmeshv1.Role_ROLE_CONTROL, &iapmeshv1.Addresses{DialOut: true}); err == nil {
		t.Error("a control node has joined")
	}
	joinID, nodeKey, sessionKey = [16]byte(id.JoinID), id.NodeKey(), id.SessionKey()
	err = join(iapmeshv1.Role_ROLE_PROXY, &iapmeshv1.Addresses{DialOut: true})
	if err == nil || !strings.Contains(err.Error(), "without dial_out") {
		t.Errorf("a public proxy repeats its join: %v", err)
	}

	// Only a proxy that users connect to may say who calls.
	for _, caller := range []*nodetest.Region{us, private, plant} {
		_, d := as(caller, nil)
		c, err := d.Dial(t.Context(), peer.ProtoEntered, control, eu.API())
		if err != nil {
			t.Fatal(err)
		}
		_, sent := c.Write([]byte("\x0b192.0.2.1:1"))
		_, read := c.Read(make([]byte, 1))
		if err := errors.Join(sent, read); (err == nil) != (caller == us) {
			t.Errorf("%s states an address: %v", caller.Name, err)
		}
		c.Close()
	}
}
