package integration_test

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/proxy/nat/entrance"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

// neededBySites lists the protocols and RPCs that the tunnel endpoint (entrance) may accept. The test
// requires every other protocol and RPC to be refused, including new ones.
var neededBySites = map[string][]string{
	peer.ProtoJoin: {"EnrollService/Join", "EnrollService/Locate", "EnrollService/MembershipStatus",
		"JoinCheckService/CheckJoin", "RestorationService/AnnounceRestore", "RestorationService/ReportDenials"},
	peer.ProtoMesh: {"MeshService/Confirm", "MeshService/Follow", "MeshService/Report", "MeshService/Renew",
		"MeshService/AnnounceSigningKey", "MeshService/RenewSession", "MeshService/Leave",
		"MeshService/CommitDenial", "MeshService/ProposeSuccessor", "MeshService/CompleteRotation"},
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
		t.Fatalf("protocols found in cluster/peer = %q, want them to include the Raft and admin protocols", all)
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

// callEmpty calls an RPC with an empty request, and returns the error from receiving its first response.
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

func TestEntranceAcceptsOnlyProtocolsAndRPCsThatSitesNeed(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	eu, us := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy")
	private := mesh.AddNodeWith("vpn", nodetest.NodeOptions{Key: mesh.IssuePrivateKey("vpn", "echo")})
	name, control := eu.Config().Listen.Proxy, eu.NodeID()
	mesh.Apply(scenario.WithEntrance(mesh, name))
	plant := mesh.AddNodeWith("plant", nodetest.NodeOptions{DialOut: true, Entrance: name})
	plant.Stop()

	client, err := entrance.NewClient(entrance.ClientConfig{Address: name})
	if err != nil {
		t.Fatal(err)
	}

	dialerOf := func(r *nodetest.Region, via peer.Via) (*identity.Identity, *peer.Dialer) {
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
		_, d := dialerOf(caller, client.Dial)
		for _, proto := range allProtocols(t) {
			_, needed := neededBySites[proto]
			c, err := d.Dial(t.Context(), proto, control, "")
			if (err == nil) != needed {
				t.Fatalf("%s dials the protocol %s through the entrance: got error %v, want success = %v",
					caller.Name, proto, err, needed)
			}
			if err != nil {
				continue
			}
			_, err = c.Read(make([]byte, 1)) // in each of these protocols, the server either sends first or rejects the client certificate
			if (err == nil) != (caller == plant || proto == peer.ProtoJoin) {
				t.Errorf("%s reads from the protocol %s through the entrance: got error %v, want success only for the dial-out site or the join protocol",
					caller.Name, proto, err)
			}
			c.Close()
		}
	}

	_, site := dialerOf(plant, client.Dial)
	for _, proto := range []string{peer.ProtoJoin, peer.ProtoAudit, peer.ProtoMesh} {
		conn, err := grpc.NewClient("passthrough:///x", site.DialOptions(proto, control)...)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		for _, method := range allMethods() {
			if strings.HasSuffix(method, "MeshService/Leave") && proto == peer.ProtoMesh {
				continue // TestSiteWorksThroughEntranceBehindHTTPProxy covers this RPC
			}
			err := callEmpty(t.Context(), conn, method)
			if proto == peer.ProtoJoin && status.Code(err) == codes.Unavailable {
				err = callEmpty(t.Context(), conn, method) // on a busy machine, the calls outlast a join connection
			}
			refused := notForEntrance(err) || status.Code(err) == codes.Unimplemented
			if refused == slices.Contains(neededBySites[proto], strings.TrimPrefix(method, "/iapmesh.v1.")) {
				t.Errorf("protocol %s, RPC %s through the entrance: got error %v, want it refused exactly if neededBySites does not list it",
					proto, method, err)
			}
		}
		if proto == peer.ProtoJoin {
			resp, err := iapmeshv1.NewEnrollServiceClient(conn).Locate(t.Context(), &iapmeshv1.LocateRequest{})
			if err != nil || strings.Contains(resp.String(), eu.API()) {
				t.Errorf("Locate through the entrance = %v, %v; want success without the control node's internal address",
					resp, err)
			}
		}
	}

	// On the join protocol, which needs no certificate, the entrance refuses requests on behalf of a node that
	// does not dial out.
	id, d := dialerOf(us, client.Dial)
	c, err := d.Dial(t.Context(), peer.ProtoJoin, control, "")
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := enroll.MembershipStatus(t.Context(), c, id.NodeID, id.NodeKey()); !notForEntrance(err) {
		t.Errorf("MembershipStatus of a public proxy through the entrance: got error %v, want ErrNotForEntrance", err)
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
		t.Errorf("ReportDenials by a public proxy through the entrance: got error %v, want ErrNotForEntrance", err)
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
		t.Errorf("join of a proxy without dial_out through the entrance: got error %v, want ErrNotForEntrance", err)
	}
	if err := join(iapmeshv1.Role_ROLE_CONTROL, &iapmeshv1.Addresses{DialOut: true}); err == nil {
		t.Error("a control node joined through the entrance, want the join refused")
	}

	joinID, nodeKey, sessionKey = [16]byte(id.JoinID), id.NodeKey(), id.SessionKey()
	err = join(iapmeshv1.Role_ROLE_PROXY, &iapmeshv1.Addresses{DialOut: true})
	if err == nil || !strings.Contains(err.Error(), "without dial_out") {
		t.Errorf("a public proxy repeats its join through the entrance: got error %v, want one that says \"without dial_out\"",
			err)
	}

	// Only a public proxy, which users connect to, may tell a control node the source address of a tunnelled
	// connection.
	for _, caller := range []*nodetest.Region{us, private, plant} {
		_, d := dialerOf(caller, nil)
		c, err := d.Dial(t.Context(), peer.ProtoEntered, control, eu.API())
		if err != nil {
			t.Fatal(err)
		}
		_, sent := c.Write([]byte("\x0b192.0.2.1:1"))
		_, read := c.Read(make([]byte, 1))
		if err := errors.Join(sent, read); (err == nil) != (caller == us) {
			t.Errorf("%s sends a client address: got error %v, want success only for the public proxy", caller.Name, err)
		}
		c.Close()
	}
}
