package robustness_test

import (
	"context"
	"crypto/ed25519"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/platformtest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// joinFaults says what happens during a join-at-once step.
var joinFaults = []string{"none", crashLeader}

func TestConcurrentJoinsKeepLimitsAcrossElection(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	for _, engine := range []string{"raft", "etcd"} {
		t.Run(engine, func(t *testing.T) {
			t.Parallel()
			playEveryStep(t, engine+" 3; join-at-once none; join-at-once crash")
		})
	}
}

// addConcurrentJoins inserts one join-at-once step.
func (s *sequence) addConcurrentJoins(random *rand.Rand) {
	step := "join-at-once " + joinFaults[random.IntN(len(joinFaults))]
	s.steps = slices.Insert(s.steps, random.IntN(len(s.steps)), step)
}

// contest is a group of joins that compete for fewer places.
type contest struct {
	limit  string
	places int
	joins  []*contender
}

type contender struct {
	id   string
	join func(context.Context) error
	err  error
}

// joinAtOnce lets more nodes join concurrently than each kind of limit admits, and checks that exactly the
// permitted number get in.
func (c *cluster) joinAtOnce(args []string) error {
	if !c.hasQuorum() {
		return errNoQuorum
	}
	f := &fixture{cluster: c, name: fmt.Sprint("step-", c.model.now)}
	contests, keys := f.newContests()

	f.race(contests, args[0])

	var admitted []string
	for _, contest := range contests {
		before := len(admitted)
		for _, j := range contest.joins {
			if j.err == nil {
				admitted = append(admitted, j.id)
			} else if !slices.Contains([]fault.Kind{fault.Exhausted, fault.Conflict, fault.Denied}, fault.KindOf(j.err)) {
				c.t.Fatalf("liveness: a join was neither admitted nor refused: %v", j.err)
			}
		}
		if got := len(admitted) - before; got != contest.places {
			c.t.Fatalf("atomicity: %s: %d joins were admitted, want %d", contest.limit, got, contest.places)
		}
	}

	stored := f.describeNodes(func(n *iapmeshv1.Node) string { return n.Id })()
	if want := tally(admitted, func(id string) string { return id }); stored != want {
		c.t.Fatalf("atomicity: the mesh has the nodes %s, want the admitted nodes %s", stored, want)
	}
	c.awaitJoinRecords(admitted)

	for _, key := range keys { // later steps must not wait for these nodes
		resp := mustCall(c, iapmeshv1.KeyServiceClient.RevokeKey,
			&iapmeshv1.RevokeKeyRequest{Key: key, Cascade: iapmeshv1.Cascade_CASCADE_KILL, Reason: reason})
		f.awaitRollout(resp.Rollout)
	}
	return nil
}

// newContests prepares a contest for each kind of limit. It also returns the names of the keys that it issued.
func (f *fixture) newContests() (contests []contest, keys []string) {
	issue := func(adjust func(*iapmeshv1.IssueKeyRequest)) (keyring.ProvisioningSecret, *iapmeshv1.ProvisioningKey) {
		secret := f.mesh.NewSecret()
		req := f.keyRequest(fmt.Sprint(f.name, "-", len(keys)), secret)
		adjust(req)
		keys = append(keys, req.Name)
		return secret, mustCall(f.cluster, iapmeshv1.KeyServiceClient.IssueKey, req).Key
	}

	index := 0
	add := func(limit string, places int, name, token string, secrets ...keyring.ProvisioningSecret) {
		next := contest{limit: limit, places: places}
		for i := range places + 3 {
			index++
			own := name
			if own == "" {
				own = fmt.Sprint(f.name, "-", index)
			}
			join := f.newJoinAs(secrets[i%len(secrets)], index, own, token)
			id := keyring.NodeID(f.node.NodeKey().Public().(ed25519.PublicKey))
			next.joins = append(next.joins, &contender{id: id, join: join})
		}
		contests = append(contests, next)
	}

	uses, _ := issue(func(r *iapmeshv1.IssueKeyRequest) { r.MaxUses = proto.Uint32(3) })
	add("max_uses", 3, "", "", uses)

	active, _ := issue(func(r *iapmeshv1.IssueKeyRequest) { r.MaxActive = 3 })
	add("max_active", 3, "", "", active)

	one, _ := issue(func(*iapmeshv1.IssueKeyRequest) {})
	other, _ := issue(func(*iapmeshv1.IssueKeyRequest) {})
	add("one name", 1, f.name+"-same", "", one, other)

	platform := platformtest.Start(f.t)
	pods, key := issue(func(r *iapmeshv1.IssueKeyRequest) {
		r.PublicKey, r.TokenPublicKey = nil, r.PublicKey
		r.TokenRule = &iapmeshv1.TokenRule{Issuer: platform.URL, Keys: platform.Keys(),
			Claims: []*iapmeshv1.TokenClaim{{Name: "sub", Values: []string{platformtest.Subject}}}}
	})
	add("one token", 1, "", platform.Pod(key.TokenRule.Audience, f.mesh.Now(), nil), pods)
	return contests, keys
}

// race runs all joins concurrently. A crash kills the leader after the second commit that admits nodes, before
// they get a response. By then the other joins have queued up, so that commit is usually a batch.
func (f *fixture) race(contests []contest, injected string) {
	held, resumed := make(chan *nodetest.Region, 1), make(chan struct{})
	resume := sync.OnceFunc(func() { close(resumed) })
	defer resume()

	var commits atomic.Int64
	defer f.mesh.OnCommit(func(_ context.Context, leader *nodetest.Region, t store.Txn) {
		usesKey := slices.ContainsFunc(t.Puts, func(e store.Entry) bool { return strings.HasPrefix(e.Key, state.PrefixKey) })
		if injected == crashLeader && usesKey && commits.Add(1) == 2 {
			held <- leader
			<-resumed
		}
	})()

	var running sync.WaitGroup
	for _, contest := range contests {
		for _, j := range contest.joins {
			running.Go(func() { j.err = j.join(f.t.Context()) })
		}
	}
	done := make(chan struct{})
	go func() {
		running.Wait()
		close(done)
	}()

	select {
	case <-done:
	case leader := <-held:
		in := &interruption{cluster: f.cluster, trial: &trial{}}
		in.crashAt(leader, resume)
		<-done
		if in.crashed != nil {
			f.must(f.restart([]string{in.crashed.Name}))
		}
	}
}

// awaitJoinRecords waits until the aggregator has an audit record of each node's join, unless the aggregator is
// affected by a fault.
func (c *cluster) awaitJoinRecords(nodes []string) {
	store := c.machine(aggregator)
	if !store.reachable() || !store.mustServe() || store.stale || store.ready() != nil {
		return
	}

	c.eventually("audit", func() error {
		missing := slices.Clone(nodes)
		for _, found := range store.Records(&iapmeshv1.QueryRequest{Kind: string(audit.KindJoin)}) {
			var record audit.Record
			c.must(json.Unmarshal(found.Record, &record))
			missing = slices.DeleteFunc(missing, func(id string) bool { return id == record.Detail["node"] })
		}
		if len(missing) > 0 {
			return fmt.Errorf("the joins of %v have no record", missing)
		}
		return nil
	})
}
