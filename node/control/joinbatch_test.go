package control_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// inOneBatch queues the calls in order behind another batch, and returns their errors. Each call must use
// ActTogether. If whileQueued is not nil, it runs before the calls are decided.
func (w *fixture) inOneBatch(whileQueued func(), calls ...func() error) []error {
	w.t.Helper()
	var running sync.WaitGroup
	blocking, release := make(chan struct{}), make(chan struct{})
	block := sync.OnceFunc(func() {
		close(blocking)
		<-release
	})
	running.Go(func() {
		_, _ = w.ActTogether(w.t.Context(), txn.Routine{What: "block", Decide: func(*txn.Tx) error { // changes nothing
			block()
			return nil
		}})
	})
	<-blocking

	errs := make([]error, len(calls))
	for i, call := range calls {
		running.Go(func() { errs[i] = call() })
		waittest.Eventually(w.t, "the call is queued", func() bool { return w.Queued() == i+1 })
	}
	if whileQueued != nil {
		whileQueued()
	}

	close(release)
	running.Wait()
	return errs
}

func (w *fixture) joinCalls(joiners ...*joiner) (calls []func() error) {
	for _, j := range joiners {
		attempt := j.attempt()
		calls = append(calls, func() error { return errOf2(w.Provision.Join(w.t.Context(), attempt)) })
	}
	return calls
}

func (w *fixture) joinInOneBatch(joiners ...*joiner) []error {
	w.t.Helper()
	return w.inOneBatch(nil, w.joinCalls(joiners...)...)
}

// newProxies returns new proxies with all features of this release.
func (w *fixture) newProxies(key keyring.ProvisioningSecret, region string, names ...string) (joiners []*joiner) {
	for _, name := range names {
		j := newJoiner(w.t, key, name, region)
		j.body.Features = feature.All().Names()
		joiners = append(joiners, j)
	}
	return joiners
}

func writesUnder(t store.Txn, prefix string) bool {
	return slices.ContainsFunc(t.Puts, func(e store.Entry) bool { return strings.HasPrefix(e.Key, prefix) })
}

// wantAdmitted checks that a proxy has joined completely: with a session key, the keys of its recipient groups
// and one audit record.
func (w *fixture) wantAdmitted(j *joiner, err error) {
	w.t.Helper()
	keys := w.view().Keyring
	n := keys.Nodes[j.id()]
	if err != nil || n == nil {
		w.t.Fatalf("join of %s: got error %v and record %v, want it admitted", j.body.Name, err, n)
	}

	if got, want := keys.GroupsOf(n.ID), slices.Sorted(slices.Values(n.RecipientGroups())); !slices.Equal(got, want) {
		w.t.Errorf("%s has the keys of %v, want %v", n.Name, got, want)
	}
	if keys.ActiveSessionKey(n.ID) == nil {
		w.t.Errorf("%s has no active session key", n.Name)
	}
	if got := w.auditLog.with(audit.KindJoin, "node", n.ID); len(got) != 1 {
		w.t.Errorf("%s has %d audit records of its join, want 1", n.Name, len(got))
	}
}

func TestConcurrentJoinsAndConfirmationsShareCommits(t *testing.T) {
	t.Parallel()
	w := startChurn(t)
	var joiners []*joiner
	var confirmations []func() error
	for i := range 36 { // a new region needs more records, so some joins do not fit in the batch that they were in
		j := w.newProxies(w.secret, fmt.Sprint("region-", i/3), fmt.Sprint("px-", i))[0]
		joiners = append(joiners, j)
		confirmations = append(confirmations, func() error { return errOf2(w.Provision.Confirm(t.Context(), j.id())) })
	}
	var commits atomic.Int64
	w.engine.setCommitHook(func(t store.Txn) (bool, error) {
		if writesUnder(t, state.PrefixNode) {
			commits.Add(1)
		}
		return false, nil
	})

	for i, err := range w.joinInOneBatch(joiners...) {
		w.wantAdmitted(joiners[i], err)
	}
	must.Do(t, errors.Join(w.inOneBatch(nil, confirmations...)...))

	if got := commits.Load(); got > 6 {
		t.Errorf("36 joins and their confirmations took %d commits, want at most 6", got)
	}
	if got := w.key(w.secret.ID()).Uses; got != 36 {
		t.Errorf("the key has %d uses, want 36", got)
	}
	for _, j := range joiners {
		if got := w.node(j).State; got != keyring.NodeActive {
			t.Errorf("%s is %s, want active", j.body.Name, got)
		}
	}
}

func TestLimitsHoldWithinBatchOfJoins(t *testing.T) {
	t.Parallel()
	// In each case, the second join conflicts with the first.
	for name, tc := range map[string]struct {
		prepare func(p *tokenMesh) []*joiner
		kind    fault.Kind
		says    string
	}{
		"max_uses": {func(p *tokenMesh) []*joiner {
			return p.newProxies(p.issue(func(r *iapmeshv1.IssueKeyRequest) { r.MaxUses = proto.Uint32(1) }), "eu-west", "a", "b")
		}, fault.Exhausted, "all its uses are taken"},
		"max_active": {func(p *tokenMesh) []*joiner {
			return p.newProxies(p.issue(func(r *iapmeshv1.IssueKeyRequest) { r.MaxActive = 1 }), "eu-west", "a", "b")
		}, fault.Exhausted, "max_active"},
		"name, with two keys": {func(p *tokenMesh) []*joiner {
			return slices.Concat(p.newProxies(p.issue(nil), "eu-west", "a"), p.newProxies(p.issue(nil), "us-east", "a"))
		}, fault.Conflict, `name "a" belongs to`},
		"token": {func(p *tokenMesh) []*joiner {
			token := p.token()
			return []*joiner{p.pod(token), p.pod(token)}
		}, fault.Denied, usedToken},
		"token, with a key and its successor": {func(p *tokenMesh) []*joiner {
			token := p.token()
			first := p.pod(token)
			p.rotate()
			return []*joiner{first, p.pod(token)}
		}, fault.Denied, usedToken},
		"join ID": {func(p *tokenMesh) []*joiner {
			j := p.newProxies(p.issue(nil), "eu-west", "a", "b")
			j[1].body.JoinId = j[0].body.JoinId
			return j
		}, fault.Conflict, ""},
		"session key": {func(p *tokenMesh) []*joiner {
			j := p.newProxies(p.issue(nil), "eu-west", "a", "b")
			j[1].session, j[1].body.SessionPublicKey = j[0].node, public(j[0].node)
			return j
		}, fault.Conflict, "make a new key"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := startPods(t, nil)
			joiners := append(tc.prepare(p), p.newProxies(p.issue(nil), "eu-west", "bystander")...)

			errs := p.joinInOneBatch(joiners...)

			p.wantAdmitted(joiners[0], errs[0])
			wantKind(t, "the second join", errs[1], tc.kind, tc.says)
			p.wantAdmitted(joiners[2], errs[2])
			if p.node(joiners[1]) != nil {
				t.Error("the refused node has a record, want none")
			}
			if got := p.auditLog.with(audit.KindJoin, "decision", "refused"); len(got) != 1 {
				t.Errorf("%d refusals have an audit record, want 1", len(got))
			}
		})
	}
}

func TestRetryInSameBatchConsumesOneUse(t *testing.T) {
	t.Parallel()
	w := startChurn(t)
	j := w.newProxies(w.secret, "eu-west", "a")[0]

	must.Do(t, errors.Join(w.joinInOneBatch(j, j)...))

	if got := w.key(w.secret.ID()).Uses; got != 1 {
		t.Errorf("the key has %d uses, want 1", got)
	}
}

func TestBatchReplacesSilentNodeOnce(t *testing.T) {
	t.Parallel()
	w := startChurn(t)
	key := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.MaxActive, r.ReplaceAfter = 2, durationpb.New(5*time.Minute) })
	dead := w.newProxies(key, "eu-west", "a", "b")
	for i, err := range w.joinInOneBatch(dead...) {
		must.Do(t, errors.Join(err, errOf2(w.Provision.Confirm(t.Context(), dead[i].id()))))
	}
	w.pass(10*time.Minute, dead...)
	next := w.newProxies(key, "eu-west", "a", "a", "b", "c")

	errs := w.joinInOneBatch(next...)

	w.wantAdmitted(next[0], errs[0])
	wantKind(t, "the name of a node that has just joined", errs[1], fault.Unavailable, "silent")
	w.wantAdmitted(next[2], errs[2])
	wantKind(t, "a third node", errs[3], fault.Exhausted, "max_active")
	for _, j := range dead {
		if got := w.node(j).State; got != keyring.NodeLeft {
			t.Errorf("the replaced node %s is %s, want left", j.body.Name, got)
		}
	}
}

func TestBatchCreatesKeysOfPrivateRegionOnce(t *testing.T) {
	t.Parallel()
	w := startChurn(t)
	sites := w.newProxies(w.issue(private), "plant", "a", "b", "c")

	errs := w.joinInOneBatch(append(sites, w.newProxies(w.secret, "plant", "public")...)...)

	for i, j := range sites {
		w.wantAdmitted(j, errs[i])
		group := w.view().Keyring.Groups[plantGroup]
		must.Do(t, errOf2(seal.Member{Node: j.id(), Key: j.sealing}.Open(w.view().Keyring, group.Name, keyring.SecretAffinity)))
	}
	wantKind(t, "a node that is not private", errs[3], fault.Denied, "region plant is private")

	assertionKeys := slices.DeleteFunc(w.view().Keyring.VerifyingKeys(keyring.SigningAssertion),
		func(k *keyring.SigningKey) bool { return k.Region != "plant" })
	if len(assertionKeys) != 1 {
		t.Errorf("the region has %d assertion keys, want 1", len(assertionKeys))
	}
}

func TestBatchDoesNotUseFeatureThatJoiningNodeLacks(t *testing.T) {
	t.Parallel()
	features := append(feature.All(), feature.Feature{Name: "later", Since: "99.0", Keys: []string{"later/"}})
	w := newFixture(t)
	w.configure(func(c *control.Config) { c.Features = features })
	w.start().runs(w.firstNode, features.Names())
	old := w.newProxies(w.issue(nil), "eu-west", "old")[0]
	useFeature := func() error {
		return errOf2(w.ActTogether(t.Context(), txn.Routine{What: "use", Decide: func(t *txn.Tx) error {
			t.Upkeep(action.Expiry)
			t.Put(store.Entry{Key: "later/record", Value: []byte{1}})
			return nil
		}}))
	}

	errs := w.inOneBatch(nil, append(w.joinCalls(old), useFeature)...)

	w.wantAdmitted(old, errs[0])
	w.wantOutdated("the change after the join", errs[1], "feature later", "old")
}

func TestCallerThatGivesUpDoesNotAffectItsBatch(t *testing.T) {
	t.Parallel()
	log := must.Get(os.Create(filepath.Join(t.TempDir(), "log")))
	t.Cleanup(func() { log.Close() })
	w := startChurn(t, func(c *control.Config) { c.Logger = slog.New(slog.NewTextHandler(log, nil)) })
	j := w.newProxies(w.secret, "eu-west", "gone", "stays")
	ctx, cancel := context.WithCancel(t.Context())
	gone := func() error { return errOf2(w.Provision.Join(ctx, j[0].attempt())) }

	errs := w.inOneBatch(cancel, gone, w.joinCalls(j[1])[0])

	wantKind(t, "the caller that gave up", errs[0], fault.Unavailable, "")
	w.wantAdmitted(j[1], errs[1])
	if w.node(j[0]) != nil {
		t.Error("the node that gave up has a record, want none")
	}
	if got := string(must.Get(os.ReadFile(log.Name()))); strings.Contains(got, "join refused") ||
		!strings.Contains(got, "stopped before its join") {
		t.Errorf("the leader's log is:\n%s\nwant the abandoned join in it, but not as a refusal", got)
	}
}

// A refusal may rest on an earlier join of the batch, so it is final only if the batch is committed.
func TestBatchInDoubtRefusesNobodyAndCanBeRetried(t *testing.T) {
	t.Parallel()
	for _, applied := range []bool{false, true} {
		t.Run(fmt.Sprint("applied=", applied), func(t *testing.T) {
			t.Parallel()
			w := startChurn(t)
			key := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.MaxActive = 1 })
			j := w.newProxies(key, "eu-west", "a", "b")
			w.engine.setCommitHook(func(t store.Txn) (bool, error) {
				if writesUnder(t, state.PrefixKey) {
					return applied, store.ErrInDoubt
				}
				return false, nil
			})

			for _, err := range w.joinInOneBatch(j...) {
				wantKind(t, "a join of the batch", err, fault.Unavailable, "in doubt")
			}
			w.engine.setCommitHook(nil)

			errs := w.joinInOneBatch(j[1], j[0])
			if (errs[1] == nil) != applied || (errs[0] == nil) == applied {
				t.Errorf("retries of a and b: got %v and %v, want only a admitted if the batch was applied, and else only b",
					errs[1], errs[0])
			}
		})
	}
}

// The leader's tasks, which commit the queue of routine changes, do not run in this mesh.
func TestSingleJoinInLargeMeshDoesNotWaitForBatch(t *testing.T) {
	t.Parallel()
	w := newLargeMesh(t, txn.LargeMesh, 1)
	j := w.newProxies(w.issue(nil), "eu-west", "single")[0]

	err := w.joinCalls(j)[0]()

	w.wantAdmitted(j, errors.Join(err, errOf2(w.Provision.Confirm(t.Context(), j.id()))))
}
