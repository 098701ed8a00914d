package control_test

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/restore"
	"github.com/iapmesh/iapmesh/node/control/secrets"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// storeWrapsInline rewrites the recipient groups as releases before member-keys stored them, and returns that
// state. It then waits until the leader has converted the groups.
func (w *fixture) storeWrapsInline() (old restore.Input) {
	w.t.Helper()
	old = w.saved()
	old.Entries = slices.DeleteFunc(old.Entries, func(e store.Entry) bool { return strings.HasPrefix(e.Key, state.PrefixWrap) })

	var inline store.Txn
	for _, e := range w.everything() {
		if strings.HasPrefix(e.Key, state.PrefixWrap) {
			inline.Deletes = append(inline.Deletes, e.Key)
		}
	}
	for i, e := range old.Entries {
		if name, ok := strings.CutPrefix(e.Key, state.PrefixRecipientGroup); ok {
			group := *w.view().Keyring.Groups[name]
			group.Wraps = slices.Clone(group.Wraps)
			for j := range group.Wraps {
				group.Wraps[j].Apart = false
			}
			old.Entries[i].Value = state.PutRecipientGroup(&group).Value
			inline.Puts = append(inline.Puts, state.PutRecipientGroup(&group))
		}
	}

	w.commit(inline)
	waittest.Eventually(w.t, "all groups use the member-keys layout", func() bool {
		for _, a := range w.view().Keyring.Groups {
			if len(state.RecipientGroupProto(a).Wraps) > 0 {
				return false
			}
		}
		return true
	})
	return old
}

// addCopiesOf writes the records of count more proxies that share j's sealing key, and waits until they are
// members of their recipient groups.
func (w *fixture) addCopiesOf(j *joiner, count, regions int) (ids []string) {
	w.t.Helper()
	var puts []store.Entry
	for i := range count {
		n := *w.node(j)
		n.PublicKey, n.JoinID = fmt.Appendf(nil, "%032d", i), fmt.Sprintf("%032d", i)
		n.ID, n.Name, n.Region = keyring.NodeID(n.PublicKey), fmt.Sprint("px-", i), fmt.Sprint("region-", i%regions)
		puts, ids = append(puts, state.PutNode(&n)), append(ids, n.ID)
	}

	for batch := range slices.Chunk(puts, store.MaxOps) {
		w.commit(store.Txn{Puts: batch})
	}
	waittest.Eventually(w.t, "all new proxies are members of their three groups", func() bool {
		k := w.view().Keyring
		return !slices.ContainsFunc(ids, func(id string) bool { return len(k.GroupsOf(id)) != 3 })
	})
	return ids
}

func wrapsOfVersion(t store.Txn, group string, version uint32) bool {
	return slices.ContainsFunc(t.Puts, func(e store.Entry) bool {
		path, ok := state.ParseWrapPath(e.Key)
		return ok && path.Group == group && path.Version == version
	})
}

func (w *fixture) awaitNoUnusedWraps() {
	w.t.Helper()
	waittest.Eventually(w.t, "all unused wrapped keys are deleted", func() bool {
		w.clock.advance(time.Second)
		return len(w.view().UnusedWraps()) == 0
	})
}

func TestSecretsStayReadableAfterWrapsMoveToTheirOwnRecords(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.runs(w.firstNode, feature.All().Names())
	early := w.joinedUpgraded("early")
	must.Do(t, w.setSecret("idp", []byte("s3cret")))
	values := map[string][]byte{keyring.UserSecret("idp"): []byte("s3cret"),
		keyring.SecretHandoff: w.secret(early, keyring.SecretHandoff)}

	before := w.storeWrapsInline()
	record := w.written(state.RecipientGroupPath(keyring.GroupProxies))
	late := w.joinedUpgraded("late")
	if w.written(state.RecipientGroupPath(keyring.GroupProxies)) != record {
		t.Error("a join rewrote the group record that is sent to all members, want it unchanged")
	}

	wantSecretsReadable := func(when string, entries []store.Entry) {
		t.Helper()
		v, err := state.Build(entries, w.view().Revision)
		must.Do(t, err)
		for _, j := range []*joiner{w.firstNode, early, late} {
			member := seal.Member{Node: j.id(), Key: j.sealing}
			must.Do(t, secrets.Check(v.Keyring, member))
			for name, want := range values {
				if got, err := member.Open(v.Keyring, keyring.GroupProxies, name); string(got) != string(want) {
					t.Errorf("%s: node %s does not decrypt secret %s to its value (error %v)", when, j.body.Name, name, err)
				}
			}
		}
	}

	wantSecretsReadable("now", w.everything())
	wantSecretsReadable("in a snapshot", w.saved().Entries)
	plan, err := w.survivor().Plan()
	must.Do(t, err)
	wantSecretsReadable("after a recovery", plan.Entries)

	target := newEngine(w, "n-new")
	lead, stop := context.WithTimeout(t.Context(), patience)
	var moved []store.Entry
	_ = target.RunAsLeader(lead, func(ctx context.Context, _ store.Term) error {
		defer stop()
		if err = control.Fill(ctx, target, 2, w.everything()); err == nil {
			moved, _, err = target.List(ctx, "")
		}
		return nil
	})
	must.Do(t, err)
	wantSecretsReadable("in another engine", moved)

	// Restoring a snapshot with the old layout brings a secret back, but keeps the new layout.
	w.commit(store.Txn{Deletes: []string{state.SecretPath(keyring.GroupProxies, keyring.UserSecret("idp"))}})
	must.Do(t, errOf3(w.Restores.Restore(t.Context(), "admin/ana", w.signed(before))))
	if got := w.secret(w.firstNode, keyring.UserSecret("idp")); string(got) != "s3cret" {
		t.Errorf("secret after the restore = %q, want \"s3cret\"", got)
	}
}

func TestLargeGroupRotationSurvivesRevocationAndFailover(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	const group = keyring.GroupProxies
	w := newFixture(t)
	stop := w.lead(w.Controller)
	w.runs(w.firstNode, feature.All().Names())
	first, next, stays := w.joinedUpgraded("web-1"), w.joinedUpgraded("web-2"), w.joinedUpgraded("web-3")
	successor := w.joinedUpgraded("ctl-2", iapmeshv1.Role_ROLE_CONTROL)
	ids := w.addCopiesOf(stays, 520, 1)
	waittest.Eventually(w.t, "ctl-2 is a member of the proxies' group", func() bool { return w.opens(successor, group) })
	stolen, version := w.groupKey(first, group), w.view().Keyring.Groups[group].Version

	// The first leader writes the wrapped keys for the next version, but fails before it switches the group to
	// that version.
	held, release := make(chan struct{}), make(chan struct{})
	var once sync.Once
	w.engine.setCommitHook(func(t store.Txn) (bool, error) {
		if !slices.ContainsFunc(t.Puts, func(e store.Entry) bool { return e.Key == state.RecipientGroupPath(group) }) {
			return false, nil
		}
		once.Do(func() { close(held) })
		<-release
		return false, errors.New("the power fails")
	})
	w.revokeNode(first)
	<-held
	if !w.opens(stays, group) || !slices.ContainsFunc(w.view().UnusedWraps(),
		func(p state.WrapPath) bool { return p.Group == group && p.Version == version+1 }) {
		t.Error("want the rotation in progress, with wraps for the next version written and the remaining member still able to decrypt")
	}
	close(release)
	stop()

	// The next leader restarts the rotation. A second node is revoked after the new key has been wrapped for
	// it.
	revoked, err := keyring.RevokeNode(*w.node(next), "stolen", w.clock.now())
	must.Do(t, err)
	var exposed seal.GroupKey
	var revoke sync.Once
	w.engine.setCommitHook(func(t store.Txn) (bool, error) {
		if !wrapsOfVersion(t, group, version+1) {
			return false, nil
		}
		revoke.Do(func() {
			a := keyring.RecipientGroup{Name: group, Version: version + 1}
			for _, e := range t.Puts {
				wraps, _ := state.WrapsOf(e)
				a.Wraps = append(a.Wraps, wraps...)
			}
			exposed, _ = seal.OpenRecipientGroup(a, next.id(), next.sealing)
			w.commit(store.Txn{Puts: []store.Entry{state.PutNode(&revoked)}})
		})
		return false, nil
	})

	w.configure(func(c *control.Config) { c.Secrets = seal.Member{Node: successor.id(), Key: successor.sealing} })
	defer w.lead(w.Controller)()
	must.Do(t, w.setSecret("new", []byte("x")))
	revoke.Do(func() {}) // synchronizes the read of exposed with its write
	if exposed.Version() != version+1 || w.view().Keyring.Groups[group].Version != version+1 {
		t.Fatalf("the second revoked node holds key %v and the group has version %d, want both at the next version",
			exposed, w.view().Keyring.Groups[group].Version)
	}

	if w.openedBy(stolen)+w.openedBy(exposed) > 0 || w.opens(first, group) || w.opens(next, group) {
		t.Error("a revoked node can still decrypt secrets or the group key")
	}
	w.wantReadable("at the end", stays, map[string][]byte{keyring.UserSecret("new"): []byte("x")})
	for _, id := range []string{slices.Min(ids), slices.Max(ids)} {
		must.Do(t, secrets.Check(w.view().Keyring, seal.Member{Node: id, Key: stays.sealing}))
	}
	if got := len(w.view().Keyring.Groups[group].Wraps); got != len(ids)+3 {
		t.Errorf("the group has %d wrapped keys, want %d", got, len(ids)+3)
	}
	w.awaitNoUnusedWraps()
}

func TestJoinReplicatesFewBytesToOtherProxies(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.runs(w.firstNode, feature.All().Names())
	key, other := w.issue(nil), w.joinedUpgraded("other")
	used := *w.key(key.ID())
	used.RecentUses = slices.Repeat([]keyring.Use{{Node: other.id(), Name: "ip-10-0-12-34", At: w.clock.now()}},
		keyring.MaxRecentUses)
	w.commit(store.Txn{Puts: []store.Entry{state.PutKey(&used)}})

	var sent atomic.Int64
	w.engine.setCommitHook(func(t store.Txn) (bool, error) {
		for _, e := range t.Puts {
			path, isWrap := state.ParseWrapPath(e.Key)
			if !strings.HasPrefix(e.Key, state.PrefixAuditPending) && (!isWrap || path.Covers(other.id())) {
				sent.Add(int64(len(e.Key) + len(state.ForFollowers(e.Key, e.Value))))
			}
		}
		return false, nil
	})

	j := newJoiner(t, key, "ip-10-0-12-35", "eu-west")
	j.body.Features = feature.All().Names()
	must.Do(t, errOf2(w.Provision.Join(t.Context(), j.attempt())))
	must.Do(t, errOf2(w.Provision.Confirm(t.Context(), j.id())))
	if t.Logf("%d bytes", sent.Load()); sent.Load() > 3650 { // the budget is 4 KB, of which revisions and frames take about 300 bytes
		t.Errorf("a join sends %v bytes to each other proxy, want at most 3650", sent.Load())
	}

	e := state.PutKey(&used)
	e.Value, used.RecentUses = state.ForFollowers(e.Key, e.Value), nil
	if v, _ := state.Build([]store.Entry{e}, w.view().Revision); !reflect.DeepEqual(v.Keyring.Keys[used.ID], &used) {
		t.Errorf("key as sent to a follower = %+v, want the stored key without RecentUses", v.Keyring.Keys[used.ID])
	}
}

// cpuOf returns the CPU time that the process uses while f runs.
func cpuOf(b *testing.B, f func()) time.Duration {
	var before, after syscall.Rusage
	must.Do(b, syscall.Getrusage(syscall.RUSAGE_SELF, &before))
	f()
	must.Do(b, syscall.Getrusage(syscall.RUSAGE_SELF, &after))
	return time.Duration(after.Utime.Nano() + after.Stime.Nano() - before.Utime.Nano() - before.Stime.Nano())
}

// BenchmarkMembers measures the leader's CPU time in a mesh of 200 regions whose node records are written
// directly. Run it with -benchtime 20x, because a rotation takes seconds.
func BenchmarkMembers(b *testing.B) {
	for _, count := range []int{500, 5000, 10000} {
		b.Run(fmt.Sprint(count), func(b *testing.B) {
			w := newFixture(b)
			w.configure(func(c *control.Config) { c.Tick = time.Second })
			w.start().runs(w.firstNode, feature.All().Names())
			w.addCopiesOf(w.joinedUpgraded("model"), count, 200)
			key := w.issue(nil)

			var joined []*joiner
			var joins, leaves, idle time.Duration
			for b.Loop() {
				j := newJoiner(b, key, fmt.Sprint("web-", len(joined)), "region-0")
				j.body.Features, joined = feature.All().Names(), append(joined, j)
				joins += cpuOf(b, func() {
					must.Do(b, errOf2(w.Provision.Join(b.Context(), j.attempt())))
					must.Do(b, errOf2(w.Provision.Confirm(b.Context(), j.id())))
				})
			}

			for _, j := range joined {
				leaves += cpuOf(b, func() { w.leaves(j) })
			}

			w.settled()
			idle = cpuOf(b, func() {
				s := w.Secrets
				for range joined {
					for _, task := range []func(context.Context, *state.View) error{s.ReconcileGroups, s.Reencrypt,
						s.RotateAssertionKeys, s.AdvanceAuthorities, s.RotateGroupKeys, s.AdvanceGossipRing, s.MakeSSHKeys} {
						must.Do(b, task(b.Context(), w.view()))
					}
				}
			})
			rotation := cpuOf(b, func() {
				must.Do(b, errOf2(w.Secrets.RotateRecipientGroup(b.Context(), "admin/ana", keyring.GroupProxies)))
			})

			each := func(d time.Duration) float64 { return d.Seconds() * 1000 / float64(len(joined)) }
			b.ReportMetric(each(joins), "cpu-ms/join")
			b.ReportMetric(each(leaves), "cpu-ms/departure")
			b.ReportMetric(each(idle), "cpu-ms/idle-round")
			b.ReportMetric(rotation.Seconds()*1000, "cpu-ms/rotation")
		})
	}
}
