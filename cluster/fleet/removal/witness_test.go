package removal_test

import (
	"crypto/ed25519"
	"fmt"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/iapmesh/iapmesh/cluster/fleet/removal"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// fixture is a witness with the ID "n-self", and a proxy with the ID "n-proxy".
type fixture struct {
	*removal.Witness
	t     *testing.T
	nodes map[string]*keyring.Node
	proxy *keyring.Node
	key   ed25519.PrivateKey
	now   time.Time
}

func newFixture(t *testing.T, role keyring.Role) *fixture {
	t.Helper()
	f := &fixture{t: t, key: ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize)), now: time.Now()}
	f.proxy = &keyring.Node{ID: "n-proxy", Roles: []keyring.Role{keyring.RoleProxy}, State: keyring.NodeActive,
		StateSince: f.now, PublicKey: f.key.Public().(ed25519.PublicKey)}
	f.nodes = map[string]*keyring.Node{
		"n-proxy": f.proxy,
		"n-self":  {ID: "n-self", Roles: []keyring.Role{role}, State: keyring.NodeActive},
	}

	snapshot := func() *keyring.Snapshot {
		return keyring.NewSnapshot(revision.Revision{}, keyring.Contents{Nodes: f.nodes})
	}
	f.Witness = removal.NewWitness("n-self", snapshot, func() time.Time { return f.now })
	return f
}

// request sends a signed status request from the proxy. change may modify the request first.
func (f *fixture) request(change func(*iapmeshv1.MembershipStatusRequest)) {
	ekm := [32]byte{1}
	req := &iapmeshv1.MembershipStatusRequest{NodeId: f.proxy.ID, Revision: &iapmeshv1.Revision{Epoch: 1},
		Signature: ed25519.Sign(f.key, keyring.MembershipMessage(ekm, f.proxy.ID))}
	change(req)

	if resp := f.Intercept(nil)(f.t.Context(), req, ekm); resp != nil {
		f.t.Errorf("interceptor response = %v, want nil so that the server handles the request", resp)
	}
}

func serving(*iapmeshv1.MembershipStatusRequest)     {}
func stopped(req *iapmeshv1.MembershipStatusRequest) { req.Stopped = true }

func (f *fixture) want(when string, inGossip map[string]bool, want *iapmeshv1.RemovedProxies) {
	f.t.Helper()
	if diff := cmp.Diff(want, f.Report(inGossip), protocmp.Transform()); diff != "" {
		f.t.Errorf("%s: report (-want +got):\n%s", when, diff)
	}
}

func TestRemovedProxyIsReportedUntilItStopsServing(t *testing.T) {
	t.Parallel()
	f := newFixture(t, keyring.RoleProxy)
	f.request(serving)
	f.want("while the proxy is trusted", nil, nil)

	f.proxy.State = keyring.NodeLeft
	f.want("after its removal", nil, &iapmeshv1.RemovedProxies{Serving: []string{"n-proxy"}})

	f.now = f.now.Add(removal.HeardFor + time.Second)
	f.want("after it has died", nil, nil)

	f.request(serving)
	f.request(stopped)
	f.want("after it has stopped", nil, nil)
}

func TestInvalidMembershipStatusRequestsAreIgnored(t *testing.T) {
	t.Parallel()
	f := newFixture(t, keyring.RoleProxy)
	f.proxy.State = keyring.NodeRevoked

	f.request(func(req *iapmeshv1.MembershipStatusRequest) { req.Signature[0]++ })
	f.request(func(req *iapmeshv1.MembershipStatusRequest) { req.NodeId = "n-unknown" })
	f.request(func(req *iapmeshv1.MembershipStatusRequest) { req.Revision = nil })
	f.want("after invalid requests", nil, nil)
}

func TestControlNodeRelaysConfirmationUntilItIsCommitted(t *testing.T) {
	t.Parallel()
	f := newFixture(t, keyring.RoleControl)
	f.proxy.State = keyring.NodeQuarantined
	f.request(stopped) // does not count as a confirmation, because the quarantine may be lifted later
	f.proxy.State = keyring.NodeRevoked
	f.request(serving) // the response to this request makes the proxy exit
	f.want("before the confirmation", nil, nil)

	f.request(stopped)
	f.want("after the confirmation", nil, &iapmeshv1.RemovedProxies{Stopped: []string{"n-proxy"}})

	f.proxy.UnconfirmedUntil = f.proxy.StateSince
	f.want("after the commit", map[string]bool{"n-proxy": true}, nil)
}

func TestReportListsOnlyRemovedProxiesStillAliveInGossip(t *testing.T) {
	t.Parallel()
	f := newFixture(t, keyring.RoleProxy)
	alive := map[string]bool{"n-proxy": true, "n-self": true, "n-unknown": true}
	f.want("while the proxy is trusted", alive, nil)

	f.proxy.State = keyring.NodeLeft
	f.want("after its removal", alive, &iapmeshv1.RemovedProxies{InGossip: []string{"n-proxy"}})
	f.want("after it has died", map[string]bool{"n-proxy": false}, nil)

	for i := range 1000 {
		id := fmt.Sprint("n-", i)
		f.nodes[id], alive[id] = f.proxy, true
	}
	if got := len(f.Report(alive).InGossip); got != 64 {
		t.Errorf("the report lists %d proxies, want 64", got)
	}
}
