package control_test

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/netip"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/provision"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// server returns a MeshService that identifies its caller with the given function. Its quorum checks return
// round.
func (w *fixture) server(caller func() (string, error), round error) *control.MeshServer {
	return &control.MeshServer{
		Controller: w.Controller, Caller: func(context.Context) (string, error) { return caller() },
		QuorumRound: func(context.Context) error { return round },
		Barrier:     func(context.Context) error { return round },
		Source:      func(context.Context) (netip.Addr, error) { return netip.MustParseAddr("192.0.2.7"), nil },
	}
}

func callerIs(j *joiner) func() (string, error) { return func() (string, error) { return j.id(), nil } }

func relay(a provision.JoinAttempt) *iapmeshv1.RelayJoinRequest {
	return &iapmeshv1.RelayJoinRequest{Join: a.Request, ExportedKeyingMaterial: a.EKM[:],
		SourceAddress: a.Source.String()}
}

// An identity provider retries unanswered requests, so a request that causes a panic must not crash one
// leader after another.
func TestLeaderRecoversFromProviderHandlerPanic(t *testing.T) {
	t.Parallel()
	w := start(t)
	server := w.server(callerIs(w.joined(w.boot, "web-1", "eu-west")), nil)
	server.Providers = http.HandlerFunc(func(http.ResponseWriter, *http.Request) { panic("a defect") })
	resp, err := server.ServeProvider(t.Context(), &iapmeshv1.ServeProviderRequest{Method: "POST", Uri: "/okta/events"})
	if err != nil || resp.Status != http.StatusInternalServerError {
		t.Errorf("ServeProvider with a panicking handler = %v, %v; want status 500", resp, err)
	}
}

func TestOnlyControlNodesRelayJoins(t *testing.T) {
	t.Parallel()
	w := start(t)
	proxy := w.joined(w.boot, "web-1", "eu-west")
	j := newJoiner(t, w.boot, "web-2", "eu-west")

	_, err := w.server(callerIs(proxy), nil).RelayJoin(t.Context(), relay(j.attempt()))
	wantKind(t, "by a proxy", err, fault.Denied, "not a control node")

	stranger := errors.New("who are you")
	_, err = w.server(func() (string, error) { return "", stranger }, nil).RelayJoin(t.Context(),
		relay(j.attempt()))
	if !errors.Is(err, stranger) {
		t.Errorf("RelayJoin by an unidentified caller: got error %v, want %v", err, stranger)
	}

	for what, change := range map[string]func(*iapmeshv1.RelayJoinRequest){
		"no address":         func(r *iapmeshv1.RelayJoinRequest) { r.SourceAddress = "" },
		"short keying":       func(r *iapmeshv1.RelayJoinRequest) { r.ExportedKeyingMaterial = r.ExportedKeyingMaterial[:31] },
		"an address, a port": func(r *iapmeshv1.RelayJoinRequest) { r.SourceAddress = "192.0.2.7:1" },
	} {
		r := relay(j.attempt())
		change(r)
		_, err := w.server(callerIs(w.firstNode), nil).RelayJoin(t.Context(), r)
		wantKind(t, what, err, fault.Invalid, "expected a source address")
	}

	_, err = w.server(callerIs(w.firstNode), nil).RelayJoin(t.Context(),
		&iapmeshv1.RelayJoinRequest{SourceAddress: "192.0.2.7", ExportedKeyingMaterial: make([]byte, 32)})
	wantKind(t, "no request in it", err, fault.Unauthenticated, "")

	if answer, err := w.server(callerIs(w.firstNode), nil).RelayJoin(t.Context(), relay(j.attempt())); err != nil ||
		answer.NodeId != j.id() {
		t.Errorf("RelayJoin by a control node = %v, %v; want the ID of the joining node", answer, err)
	}
}

// reportStream is a fake Report stream from a node to the leader.
type reportStream struct {
	grpc.ServerStream
	ctx     context.Context
	in      []*iapmeshv1.ReportRequest
	out     []*iapmeshv1.ReportResponse
	trailer metadata.MD
}

func (r *reportStream) Context() context.Context { return r.ctx }

func (r *reportStream) SetTrailer(md metadata.MD) { r.trailer = metadata.Join(r.trailer, md) }

func (r *reportStream) Send(m *iapmeshv1.ReportResponse) error {
	r.out = append(r.out, m)
	return nil
}

func (r *reportStream) Recv() (*iapmeshv1.ReportRequest, error) {
	if len(r.in) == 0 {
		return nil, io.EOF
	}
	m := r.in[0]
	r.in = r.in[1:]
	return m, nil
}

func TestOnlyLeaderAcceptsReports(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	waittest.Eventually(w.t, "the first view is loaded", func() bool { return w.view() != nil })
	report := func() *reportStream {
		return &reportStream{ctx: t.Context(), in: []*iapmeshv1.ReportRequest{{Nonce: 7,
			Report: &iapmeshv1.NodeReport{Revision: state.RevisionProto(w.view().Revision)}}}}
	}

	s := report()
	err := control.PointStreamToLeader(nil, s, nil,
		func(any, grpc.ServerStream) error { return w.server(callerIs(w.firstNode), nil).Report(s) })
	wantKind(t, "to a node that does not lead", err, fault.Unavailable, "n-other")
	if got := s.trailer.Get(peer.LeaderTrailer); len(got) != 1 || got[0] != "n-other 127.0.0.1:2" {
		t.Errorf("leader trailer = %v, want [n-other 127.0.0.1:2]", got)
	}

	w.start()
	s = report()
	must.Do(t, w.server(callerIs(w.firstNode), nil).Report(s))
	if len(s.out) != 1 || s.out[0].Pong.Nonce != 7 || s.out[0].Pong.Stale ||
		s.out[0].Pong.LeaderId != w.firstNode.id() || !w.Reports.Live(w.firstNode.id()) {
		t.Errorf("responses = %v, want one fresh pong from the leader with nonce 7, and the node marked live", s.out)
	}

	s = report()
	must.Do(t, w.server(callerIs(w.firstNode), errors.New("no quorum")).Report(s))
	if len(s.out) != 1 || !s.out[0].Pong.Stale {
		t.Errorf("responses without a quorum = %v, want one stale pong", s.out)
	}

	s = &reportStream{ctx: t.Context(), in: []*iapmeshv1.ReportRequest{{}}}
	wantKind(t, "nothing in it", w.server(callerIs(w.firstNode), nil).Report(s), fault.Invalid, "empty")

	s = report()
	s.in[0].Report.Version = strings.Repeat("v", 1000)
	must.Do(t, w.server(callerIs(w.firstNode), nil).Report(s))
	if heard, _ := w.Reports.Get(w.firstNode.id()); len(heard.Version) > 100 {
		t.Errorf("stored version has %d bytes, want at most 100", len(heard.Version))
	}

	s = report()
	s.in[0].Report.Version = strings.Repeat("v", 100_000)
	wantKind(t, "a large report", w.server(callerIs(w.firstNode), nil).Report(s), fault.Invalid, "at most")

	// The stream ends when its node is revoked.
	calls := 0
	s = report()
	s.in = append(s.in, s.in[0])
	err = w.server(func() (string, error) {
		if calls++; calls > 2 {
			return "", fault.New(fault.Denied, "revoked")
		}
		return w.firstNode.id(), nil
	}, nil).Report(s)
	wantKind(t, "revoked meanwhile", err, fault.Denied, "revoked")
	if len(s.out) != 1 {
		t.Errorf("responses on the stream = %d, want only the 1 from before the revocation", len(s.out))
	}
}

func TestAdminRenewsOnlyOwnUnexpiredCertificate(t *testing.T) {
	t.Parallel()
	w := start(t)
	key := newKey(t)
	admin, err := keyring.NewAdmin("bob", keyring.Owner, public(key), w.clock.now())
	must.Do(t, err)
	w.write(state.PutAdmin(&admin))
	csr, err := keyring.NewCSR(key)
	must.Do(t, err)

	_, err = w.Provision.RenewAdmin(txn.WithCaller(t.Context(), "admin/ana"),
		&iapmeshv1.RenewAdminRequest{Csr: csr})
	wantKind(t, "another's", err, fault.Denied, "another administrator's")
	other, err := keyring.NewCSR(newKey(t))
	must.Do(t, err)
	_, err = w.Provision.RenewAdmin(txn.WithCaller(t.Context(), "admin/bob"),
		&iapmeshv1.RenewAdminRequest{Csr: other})
	wantKind(t, "for a new key", err, fault.NotFound, "administrator")

	w.pass(keyring.AdminLife / 2)
	must.Do(t, errOf2(w.Provision.RenewAdmin(txn.WithCaller(t.Context(), "admin/bob"),
		&iapmeshv1.RenewAdminRequest{Csr: csr})))
	if got := w.view().Keyring.Admins[admin.ID].ExpiresAt; !got.Equal(w.clock.now().Add(keyring.AdminLife)) {
		t.Errorf("expiry after the renewal = %v, want AdminLife from now", got)
	}

	w.pass(2 * keyring.AdminLife)
	_, err = w.Provision.RenewAdmin(txn.WithCaller(t.Context(), "admin/bob"),
		&iapmeshv1.RenewAdminRequest{Csr: csr})
	wantKind(t, "once it has expired", err, fault.Denied, "expired")
}
