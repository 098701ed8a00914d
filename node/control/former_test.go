package control_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// churn is a fixture for a mesh in which proxies keep joining and leaving.
type churn struct {
	*fixture
	secret keyring.ProvisioningSecret
	count  int
}

func startChurn(t testing.TB, adjust ...func(*control.Config)) *churn {
	t.Helper()
	w := newFixture(t)
	w.configure(func(c *control.Config) {
		c.Features = feature.All()
		for _, f := range adjust {
			f(c)
		}
	})
	w.start().runs(w.firstNode, feature.All().Names())
	c := &churn{fixture: w}
	c.newKey()
	return c
}

func (c *churn) newKey() { c.secret = c.issue(nil) }

// enrol joins a proxy without confirming the join.
func (c *churn) enrol(region string) *joiner {
	c.t.Helper()
	c.count++
	c.clock.advance(time.Millisecond) // give the joins distinct timestamps
	j := newJoiner(c.t, c.secret, fmt.Sprintf("px-%06d", c.count), region)
	j.body.Features = feature.All().Names()
	must.Do(c.t, errOf2(c.Provision.Join(c.t.Context(), j.attempt())))
	return j
}

func (c *churn) proxy(region string) *joiner {
	c.t.Helper()
	j := c.enrol(region)
	must.Do(c.t, errOf2(c.Provision.Confirm(c.t.Context(), j.id())))
	return j
}

func (c *churn) leave(j *joiner) *joiner {
	c.t.Helper()
	must.Do(c.t, errOf2(c.Provision.Leave(c.t.Context(), j.id())))
	return j
}

// passUntil advances the clock in steps of six hours until ok returns true, for at most 10 days.
func (c *churn) passUntil(what string, ok func() bool) {
	c.t.Helper()
	for days := 0; !ok(); days++ {
		if days == 10 {
			c.t.Fatalf("gave up after %d days of waiting for: %s", days, what)
		}
		for range 4 {
			c.pass(6 * time.Hour)
			c.settled()
		}
	}
}

func (c *churn) awaitFormer(nodes ...*joiner) {
	c.t.Helper()
	c.passUntil("former nodes", func() bool {
		return !slices.ContainsFunc(nodes, func(j *joiner) bool { return c.view().Keyring.Former[j.id()] == nil })
	})
}

// wantOnly checks that a node has exactly one record, at the given path, and that it is in the given state.
func (c *churn) wantOnly(j *joiner, path func(string) string, want keyring.NodeState) {
	c.t.Helper()
	c.written(path(j.id()))
	if _, err := c.engine.Get(c.t.Context(), state.ReplacedBy(path(j.id()))); !fault.Is(err, fault.NotFound) {
		c.t.Errorf("node %s also has a record at its other path (error %v), want NotFound", j.body.Name, err)
	}
	if got := c.view().Keyring.Node(j.id()).State; got != want {
		c.t.Errorf("state of node %s = %s, want %s", j.body.Name, got, want)
	}
}

// proxyVisibleEntries returns all records that any proxy may receive, including the secrets of all
// recipient groups.
func (c *churn) proxyVisibleEntries() []store.Entry {
	return slices.DeleteFunc(c.entries(), func(e store.Entry) bool {
		return strings.HasPrefix(e.Key, state.PrefixFormer) || strings.HasPrefix(e.Key, state.PrefixAuditPending)
	})
}

// apiResponses collects the API results that mention departed nodes.
func (c *churn) apiResponses(j *joiner) []proto.Message {
	c.t.Helper()
	ctx := c.t.Context()
	nodes, err := c.Provision.ListNodes(ctx, &iapmeshv1.ListNodesRequest{})
	must.Do(c.t, err)
	one, err := c.Provision.GetNode(ctx, &iapmeshv1.GetNodeRequest{Node: j.body.Name})
	must.Do(c.t, err)
	lineage, err := c.Provision.GetLineage(ctx, &iapmeshv1.GetLineageRequest{Key: c.secret.ID()})
	must.Do(c.t, err)
	_, blast, err := c.Provision.PreviewKeyRevocation(ctx, "admin/ana",
		&iapmeshv1.RevokeKeyRequest{Key: c.secret.ID(), Cascade: iapmeshv1.Cascade_CASCADE_KILL})
	must.Do(c.t, err)

	out := []proto.Message{one}
	for _, n := range nodes.Nodes {
		out = append(out, n.Node)
	}
	for _, n := range lineage.Lineage.Nodes {
		out = append(out, n)
	}
	for _, k := range lineage.Lineage.Keys {
		out = append(out, k.Key)
		for _, n := range k.Nodes {
			out = append(out, n.Node)
		}
	}
	for _, n := range blast.Nodes {
		out = append(out, &iapmeshv1.Node{Id: n.Node.Id})
	}
	return out
}

func TestFormerNodesAreHiddenFromProxiesButStayInAPI(t *testing.T) {
	t.Parallel()
	c := startChurn(t)
	c.secret = c.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Ttl = durationpb.New(30 * 24 * time.Hour) })
	c.proxy("us")
	gone, last, unconfirmed := c.leave(c.proxy("us")), c.leave(c.proxy("ap")), c.enrol("us")
	c.pass(time.Hour)
	c.settled()
	c.wantOnly(gone, state.NodePath, keyring.NodeLeft)
	c.wantOnly(unconfirmed, state.NodePath, keyring.NodeLeft)
	before, regions := c.apiResponses(gone), c.view().Keyring.Regions()

	c.awaitFormer(gone, unconfirmed)
	c.passUntil("end of the session keys", func() bool {
		k := c.view().Keyring
		return len(k.SigningKeysOf(gone.id()))+len(k.SigningKeysOf(unconfirmed.id())) == 0
	})
	c.wantOnly(gone, state.FormerPath, keyring.NodeLeft)
	c.wantOnly(unconfirmed, state.FormerPath, keyring.NodeLeft)
	c.wantOnly(last, state.NodePath, keyring.NodeLeft)
	if got := c.view().Keyring.Regions(); !slices.Equal(got, regions) {
		t.Errorf("regions = %q, want them unchanged: %q", got, regions)
	}

	for _, e := range c.proxyVisibleEntries() {
		for _, j := range []*joiner{gone, unconfirmed} {
			if strings.Contains(e.Key+string(e.Value), j.id()) {
				t.Errorf("proxies receive the record %s, which names the former node %s; want no mention of it",
					e.Key, j.body.Name)
			}
		}
	}

	if diff := cmp.Diff(before, c.apiResponses(gone), protocmp.Transform()); diff != "" {
		t.Errorf("API results changed when the nodes became former nodes (-before +after):\n%s", diff)
	}
	if _, err := c.Provision.Join(t.Context(), gone.attempt()); err == nil {
		t.Error("a former node joined again with its old keys, want an error")
	}
	must.Do(t, errOf2(c.Provision.RemoveNode(t.Context(), &iapmeshv1.RemoveNodeRequest{Node: gone.body.Name})))
	c.wantOnly(gone, state.FormerPath, keyring.NodeLeft)
}

func TestFormerNodeThatMayStillServeStaysUnconfirmed(t *testing.T) {
	t.Parallel()
	c := startChurn(t)
	c.proxy("us")
	gone := c.proxy("us")
	c.allNodesReport()

	left := *c.node(c.leave(gone))
	left.Reason, left.UnconfirmedUntil = keyring.ReasonLeaveAfter, c.clock.now().Add(keyring.LeftAfter)
	c.write(state.PutNode(&left))

	for _, change := range []func(){func() {}, func() { c.awaitFormer(gone) }, func() { c.newKey(); c.proxy("us") }} {
		change()
		if got := c.unconfirmed(c.view().Revision); !slices.Equal(got, []string{gone.body.Name}) {
			t.Errorf("unconfirmed nodes = %q, want only the departed proxy", got)
		}
	}

	c.settled()
	if _, kept := c.Reports.Get(gone.id()); kept {
		t.Error("the leader still has the former node's last report, want it dropped")
	}
}

func TestFormerNodeCanBeRevoked(t *testing.T) {
	t.Parallel()
	c, ctx := startChurn(t), t.Context()
	running := c.proxy("us")
	var gone []*joiner
	for range 23 { // more than fit in one commit of a cascade
		gone = append(gone, c.leave(c.proxy("us")))
	}
	c.awaitFormer(gone...)

	earlier := c.entries()
	must.Do(t, errOf3(c.Provision.Revoke(ctx, "admin/ana",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: gone[0].body.Name})))
	c.wantOnly(gone[0], state.NodePath, keyring.NodeRevoked)

	lost := c.forget(earlier)
	c.wantOnly(gone[0], state.FormerPath, keyring.NodeLeft)
	must.Do(t, errOf2(c.HandIn(ctx, c.firstNode.id(), handInRequest(lost))))
	c.wantOnly(gone[0], state.NodePath, keyring.NodeRevoked)

	var first []store.Entry
	c.engine.setCommitHook(func(txn store.Txn) (bool, error) {
		revokes := slices.ContainsFunc(txn.Puts, func(e store.Entry) bool { return e.Key == state.KeyPath(c.secret.ID()) })
		if revokes && first == nil {
			first = txn.Puts
		}
		return false, nil
	})
	must.Do(t, errOf4(c.Provision.RevokeKey(ctx, "admin/ana",
		&iapmeshv1.RevokeKeyRequest{Key: c.secret.ID(), Cascade: iapmeshv1.Cascade_CASCADE_KILL})))
	for _, j := range append(gone, running) {
		c.wantOnly(j, state.NodePath, keyring.NodeRevoked)
	}
	if !slices.ContainsFunc(first, func(e store.Entry) bool { return e.Key == state.NodePath(running.id()) }) {
		t.Error("the running proxy was not revoked in the cascade's first commit, want it before the former nodes")
	}
}

func TestRestoreDoesNotReviveFormerNodes(t *testing.T) {
	t.Parallel()
	c := startChurn(t)
	c.proxy("us")
	gone, revoked := c.proxy("us"), c.proxy("us")
	in := c.saved()
	c.awaitFormer(c.leave(gone), c.leave(revoked))

	in.Reported = []keyring.Denial{{Kind: keyring.DenyNode, Value: revoked.id(), Source: keyring.FromAuditLog}}
	must.Do(t, errOf3(c.Restores.Restore(t.Context(), "admin/ana", c.signed(in))))
	c.confirm()
	c.wantOnly(gone, state.FormerPath, keyring.NodeLeft)
	c.wantOnly(revoked, state.NodePath, keyring.NodeRevoked)

	// If the state has lost the record, a restore brings it back from the snapshot.
	in = c.saved()
	at, err := c.engine.Commit(t.Context(), store.Txn{Deletes: []string{state.FormerPath(gone.id())}})
	must.Do(t, err)
	must.Do(t, errOf2(c.source.WaitRevision(t.Context(), at)))
	must.Do(t, errOf3(c.Restores.Restore(t.Context(), "admin/ana", c.signed(in))))
	c.wantOnly(gone, state.FormerPath, keyring.NodeLeft)
}

// autoscaling is a fixture that keeps a constant number of proxies while it replaces them. Each day uses a
// new provisioning key.
type autoscaling struct {
	*churn
	running []*joiner // the oldest first
}

func startAutoscaling(t testing.TB, proxies, regions int) *autoscaling {
	a := &autoscaling{churn: startChurn(t)}
	for i := range proxies {
		a.running = append(a.running, a.proxy(fmt.Sprint("region-", i%regions)))
	}
	return a
}

// day simulates one day, in which the given number of proxies is replaced in four batches.
func (a *autoscaling) day(departures int) {
	a.newKey()
	for range 4 {
		for range departures / 4 {
			a.running = append(a.running[1:], a.proxy(a.leave(a.running[0]).body.Region))
		}
		a.pass(6 * time.Hour)
		a.settled()
	}
}

// sizes returns the bytes of a proxy's state, by kind of record, once the leader has cleaned up.
func (a *autoscaling) sizes() (all int, byKind map[string]int) {
	// The leader deletes the wraps of replaced keys at most once a second, and the test's clock stands still.
	waittest.Eventually(a.t, "the unused wraps are deleted", func() bool {
		a.clock.advance(time.Second)
		a.settled()
		return len(a.view().UnusedWraps()) == 0
	})

	byKind = map[string]int{}
	for _, e := range a.proxyVisibleEntries() {
		kind, _, _ := strings.Cut(e.Key, "/")
		byKind[kind] += len(e.Key) + len(e.Value)
		all += len(e.Key) + len(e.Value)
	}
	return all, byKind
}

func TestProxyStateSizeStaysBoundedAsNodesLeave(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	a := startAutoscaling(t, 4, 2)
	after := func(days int) (int, map[string]int) {
		for range days {
			a.day(4)
		}
		return a.sizes()
	}

	before, was := after(5)
	now, is := after(4)
	// The 4 new provisioning keys stay. The 16 departures would leave 12,000 bytes in their records alone.
	if now-before > 4*400 {
		t.Errorf("a proxy's state grew from %d to %d bytes, want at most 1,600 more\nbefore: %v\nafter: %v",
			before, now, was, is)
	}
}

// BenchmarkADayOf100Departures reports the size of a proxy's state in a mesh of 100 nodes. Budget: 1 MB after
// a year, which is -benchtime 365x.
func BenchmarkADayOf100Departures(b *testing.B) {
	a := startAutoscaling(b, 100, 10)
	for b.Loop() {
		a.day(100)
	}
	all, byKind := a.sizes()
	b.ReportMetric(float64(all), "state-bytes")
	b.ReportMetric(float64(len(a.view().Keyring.Former)), "former")
	b.Log(byKind)
}
