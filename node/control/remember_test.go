package control_test

import (
	"crypto/ed25519"
	"crypto/rand"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/restore"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// denialReport builds a node's ReportDenials request, signed for the connection with the keying material
// ekm.
func denialReport(
	t testing.TB, node string, key ed25519.PrivateKey, epoch uint64, ekm [32]byte, denials ...keyring.Denial,
) *iapmeshv1.ReportDenialsRequest {
	t.Helper()
	body, err := proto.Marshal(&iapmeshv1.DenialReport{NodeId: node, Epoch: epoch,
		Denials: state.DenialsProto(denials)})
	must.Do(t, err)
	signature, err := keyring.SignDenialReport(key, ekm, body)
	must.Do(t, err)
	return &iapmeshv1.ReportDenialsRequest{Body: body, Signature: signature}
}

func TestReportedDenialsOnlyRestrictAccess(t *testing.T) {
	t.Parallel()
	w := start(t)
	known, lost := w.issue(nil), w.issue(nil)
	proxy, thief, gone := w.joined(known, "px", "eu-west"), w.joined(known, "thief", "eu-west"), w.joined(known,
		"gone", "eu-west")
	_, _, err := w.Provision.Revoke(t.Context(), "admin/ana",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: "gone"})
	must.Do(t, err)
	saved := w.saved()

	var ekm, other [32]byte
	rand.Read(ekm[:])
	rand.Read(other[:])
	deny := []keyring.Denial{
		{Kind: keyring.DenyKey, Value: lost.ID(), Reason: "stolen"}, {Kind: keyring.DenyNode, Value: thief.id()},
		{Kind: keyring.DenyNode, Value: w.firstNode.id()},
		{Kind: keyring.DenyAdmin, Value: keyring.AdminID(public(w.admin))},
		{Kind: keyring.DenySubject, Value: "dev/eve", Block: true, At: w.clock.now()},
		{Kind: keyring.DenyKey, Value: "unknown"}, {Kind: "nonsense", Value: "x"},
	}

	_, err = w.Restores.ReportDenials(t.Context(), denialReport(t, proxy.id(), proxy.node, 2, ekm, deny...), ekm)
	wantKind(t, "where nothing was restored", err, fault.Conflict, "no restore")
	_, _, err = w.Restores.Restore(t.Context(), "admin/ana", w.signed(saved))
	must.Do(t, err)

	for name, tc := range map[string]struct {
		req  *iapmeshv1.ReportDenialsRequest
		ekm  [32]byte
		kind fault.Kind
	}{
		"for another connection": {denialReport(t, proxy.id(), proxy.node, 2, ekm, deny...), other, fault.Denied},
		"by another's key":       {denialReport(t, proxy.id(), thief.node, 2, ekm, deny...), ekm, fault.Denied},
		"by a revoked node":      {denialReport(t, gone.id(), gone.node, 2, ekm, deny...), ekm, fault.Denied},
		"by nobody":              {denialReport(t, "n-nobody", newKey(t), 2, ekm, deny...), ekm, fault.Denied},
		"of another epoch":       {denialReport(t, proxy.id(), proxy.node, 3, ekm, deny...), ekm, fault.Conflict},
		"without a value": {denialReport(t, proxy.id(), proxy.node, 2, ekm, keyring.Denial{Kind: keyring.DenyKey}),
			ekm, fault.Invalid},
		"with a long value": {denialReport(t, proxy.id(), proxy.node, 2, ekm,
			keyring.Denial{Kind: keyring.DenyKey, Value: strings.Repeat("x", 600)}), ekm, fault.Invalid},
		"a user of nonsense": {denialReport(t, proxy.id(), proxy.node, 2, ekm,
			keyring.Denial{Kind: keyring.DenySubject, Value: "no provider", At: time.Now()}), ekm, fault.Invalid},
		"nonsense": {&iapmeshv1.ReportDenialsRequest{Body: []byte{0xff}}, ekm, fault.Invalid},
		"too much": {&iapmeshv1.ReportDenialsRequest{Body: make([]byte, 20<<10)}, ekm, fault.Invalid},
	} {
		_, err := w.Restores.ReportDenials(t.Context(), tc.req, tc.ekm)
		wantKind(t, name, err, tc.kind, "")
	}

	if w.key(lost.ID()).State != keyring.KeySuspended {
		t.Fatalf("state of the key after the rejected reports = %s, want it still suspended", w.key(lost.ID()).State)
	}

	list := restore.Status(w.view()).ListDigest
	must.Do(t, errOf2(w.Restores.ReportDenials(t.Context(), denialReport(t, proxy.id(), proxy.node, 2, ekm, deny...), ekm)))
	k := w.view().Keyring
	switch {
	case k.Keys[lost.ID()].State != keyring.KeyRevoked, k.Keys[known.ID()].State != keyring.KeySuspended:
		t.Errorf("key states: lost %s, known %s; want revoked and suspended",
			k.Keys[lost.ID()].State, k.Keys[known.ID()].State)
	case k.Nodes[thief.id()].State != keyring.NodeRevoked, k.Nodes[proxy.id()].State != keyring.NodeQuarantined:
		t.Errorf("node states: thief %s, px %s; want revoked and quarantined",
			k.Nodes[thief.id()].State, k.Nodes[proxy.id()].State)
	case k.Nodes[w.firstNode.id()].State != keyring.NodeActive:
		t.Error("a node's report revoked the leader, want the leader still active")
	case !k.Admins[keyring.AdminID(public(w.admin))].RevokedAt.IsZero():
		t.Error("a node's report revoked the only administrator, so nobody could confirm the restore")
	case k.BlockOf(withSubject("dev/eve")) == nil:
		t.Error("dev/eve is not blocked, want the reported block applied")
	}

	refused := ""
	for _, d := range k.Restoration.Refused {
		refused += string(d.Kind) + " " + d.Value + " " + d.Source + "\n"
	}
	for _, want := range []string{"key " + lost.ID(), "node " + thief.id(), "user dev/eve"} {
		if !strings.Contains(refused, want+" node/"+proxy.id()) {
			t.Errorf("the restore record does not name the proxy as the source of denial %s:\n%s", want, refused)
		}
	}

	before := w.view().Revision
	must.Do(t, errOf2(w.Restores.ReportDenials(t.Context(), denialReport(t, proxy.id(), proxy.node, 2, ekm, deny...), ekm)))
	if w.view().Keyring.Restoration.Refused[0].Value != k.Restoration.Refused[0].Value ||
		len(w.view().Keyring.Restoration.Refused) != len(k.Restoration.Refused) {
		t.Errorf("denials after repeating the report at revision %s = %v, want them unchanged",
			before, w.view().Keyring.Restoration.Refused)
	}

	_, err = w.Restores.ConfirmRestoration(t.Context(), "admin/ana", list, nil, false)
	wantKind(t, "a list from before the node spoke", err, fault.Conflict, "review it again")
	w.confirm()
	_, err = w.Restores.ReportDenials(t.Context(), denialReport(t, proxy.id(), proxy.node, 2, ekm, deny...), ekm)
	wantKind(t, "after the confirmation", err, fault.Conflict, "no restore")
}

// A compromised node cannot fill the state while a restore awaits confirmation: the number of denials that
// it can add is limited, and repeated denials are not counted again.
func TestReportedDenialsAreLimitedPerNode(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	w.configure(func(c *control.Config) { c.MaxRestoredDenials = 6 })
	w.start()
	proxy, other := w.joined(w.boot, "px", "eu-west"), w.joined(w.boot, "other", "eu-west")
	_, _, err := w.Restores.Restore(t.Context(), "admin/ana", w.signed(w.saved()))
	must.Do(t, err)

	var ekm [32]byte
	rand.Read(ekm[:])
	reportBlocks := func(by *joiner, from, to int) error {
		var denials []keyring.Denial
		for i := from; i < to; i++ {
			denials = append(denials, keyring.Denial{Kind: keyring.DenySubject, Value: fmt.Sprint("dev/", i),
				Block: true, At: w.clock.now()})
		}
		return errOf2(w.Restores.ReportDenials(t.Context(), denialReport(t, by.id(), by.node, 2, ekm, denials...), ekm))
	}

	must.Do(t, reportBlocks(proxy, 0, 5))
	must.Do(t, reportBlocks(proxy, 0, 5)) // a node repeats its report until the restore is confirmed
	must.Do(t, reportBlocks(proxy, 5, 7))
	wantKind(t, "more than it may", reportBlocks(proxy, 7, 8), fault.Exhausted, "cannot add more until")
	must.Do(t, reportBlocks(other, 8, 9))
	if k := w.view().Keyring; k.BlockOf(withSubject("dev/7")) != nil || k.BlockOf(withSubject("dev/6")) == nil ||
		k.BlockOf(withSubject("dev/8")) == nil {
		t.Error("want dev/6 and dev/8 blocked, and dev/7 from the rejected report not blocked; at least one differs")
	}
}

// Anyone can call ReportDenials, so a forged report must be rejected immediately, without waiting for the
// write lock.
func TestForgedDenialReportIsRejectedWithoutWriteLock(t *testing.T) {
	t.Parallel()
	w := start(t)
	proxy := w.joined(w.boot, "px", "eu-west")
	_, _, err := w.Restores.Restore(t.Context(), "admin/ana", w.signed(w.saved()))
	must.Do(t, err)

	var ekm [32]byte
	rand.Read(ekm[:])
	genuine := denialReport(t, proxy.id(), proxy.node, 2, ekm,
		keyring.Denial{Kind: keyring.DenySubject, Value: "dev/eve", Block: true, At: w.clock.now()})
	forged := denialReport(t, proxy.id(), newKey(t), 2, ekm)

	writing, unblock, written, refused := make(chan struct{}), make(chan struct{}), make(chan error,
		1), make(chan error, 1)
	blockFirstCommit := sync.OnceFunc(func() { close(writing); <-unblock })
	w.engine.setCommitHook(func(store.Txn) (bool, error) { blockFirstCommit(); return false, nil })
	go func() { written <- errOf2(w.Restores.ReportDenials(t.Context(), genuine, ekm)) }()
	select {
	case <-writing:
	case err := <-written:
		t.Fatalf("the genuine report returned %v before any commit, want it to write a denial", err)
	}

	go func() { refused <- errOf2(w.Restores.ReportDenials(t.Context(), forged, ekm)) }()
	select {
	case err := <-refused:
		wantKind(t, "a stranger", err, fault.Denied, "")
	case <-time.After(patience):
		t.Error("the forged report is blocked behind the write lock, want it rejected immediately")
	}

	close(unblock)
	must.Do(t, <-written)
}

// FuzzReportDenials checks that an arbitrary report from a legitimate node can only restrict access, and
// never reopens the mesh.
func FuzzReportDenials(f *testing.F) {
	w := start(f)
	proxy := w.joined(w.boot, "px", "eu-west")
	_, _, err := w.Restores.Restore(f.Context(), "admin/ana", w.signed(w.saved()))
	must.Do(f, err)

	ekm := [32]byte{1}
	for _, d := range [][]keyring.Denial{
		nil,
		{{Kind: keyring.DenyKey, Value: w.boot.ID(), Reason: "stolen", At: w.clock.now()}},
		{{Kind: keyring.DenyNode, Value: proxy.id(), State: "quarantined"},
			{Kind: keyring.DenyNode, Value: w.firstNode.id()}},
		{{Kind: keyring.DenyAdmin, Value: keyring.AdminID(public(w.admin))},
			{Kind: keyring.DenySubject, Value: "dev/eve", Block: true, At: w.clock.now()}},
		{{Kind: keyring.DenySession, Value: "s", At: time.Unix(-1<<40, 0)},
			{Kind: "nonsense", Value: "x", State: "active"}},
	} {
		f.Add(denialReport(f, proxy.id(), proxy.node, 2, ekm, d...).Body)
	}
	f.Add([]byte{0x0a})

	f.Fuzz(func(t *testing.T, body []byte) {
		signature, err := keyring.SignDenialReport(proxy.node, ekm, body)
		if err != nil {
			return
		}

		before := w.view().Keyring
		if _, err := w.Restores.ReportDenials(t.Context(), &iapmeshv1.ReportDenialsRequest{Body: body, Signature: signature},
			ekm); err != nil {
			if fault.Is(err, fault.Internal) {
				t.Fatal(err)
			}
			return
		}

		after := w.view().Keyring
		if after.Closed() == nil || !after.Nodes[w.firstNode.id()].Trusted() ||
			after.Admins[keyring.AdminID(public(w.admin))].Check(w.clock.now()) != nil {
			t.Fatal("the report reopened the mesh, or revoked the leader or the administrator who must confirm")
		}
		for id, k := range after.Keys {
			if old := before.Keys[id]; old == nil || keyring.KeyGrantsAccess(old, k) {
				t.Fatalf("the report created key %s or gave it more access: state %s", id, k.State)
			}
		}
		for id, n := range after.Nodes {
			if old := before.Nodes[id]; old == nil || keyring.NodeGrantsAccess(old, n) {
				t.Fatalf("the report created node %s or gave it more access: state %s", id, n.State)
			}
		}
	})
}
