package control_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// busyFleet is a mesh of proxies whose audit logs grow with every report.
type busyFleet struct {
	*fixture
	ids    []string
	sizes  []uint64 // last reported size of each proxy's audit log
	second int      // elapsed virtual time, in seconds

	commits, records int // commits that rewrite proxies' records, and the records in them
}

func newBusyFleet(t *testing.T, nodes int) *busyFleet {
	t.Helper()
	f := &busyFleet{fixture: newFixture(t), sizes: make([]uint64, nodes)}
	sealing, err := seal.GenerateSealingKey()
	must.Do(t, err)

	var puts []store.Entry
	for i := range nodes {
		f.ids = append(f.ids, fmt.Sprintf("n-%016d", i))
		puts = append(puts, state.PutNode(&keyring.Node{
			ID: f.ids[i], Name: fmt.Sprint("px-", i), Region: "eu-west", Roles: []keyring.Role{keyring.RoleProxy},
			PublicKey: public(newKey(t)), SealingPublicKey: sealing.PublicKey(), State: keyring.NodeActive,
			EnrolledAt: f.clock.now(), StateSince: f.clock.now(),
		}))
		if len(puts) == store.MaxOps || i == nodes-1 {
			at, err := f.engine.Store.Commit(t.Context(), store.Txn{Puts: puts})
			must.Do(t, err)
			must.Do(t, errOf2(f.source.WaitRevision(t.Context(), at)))
			puts = nil
		}
	}

	// The controller becomes the leader without starting its task loop, so tasks run only in runFor.
	f.engine.setCommitHook(f.count)
	f.run(func(ctx context.Context) error {
		return f.engine.RunAsLeader(ctx, func(ctx context.Context, term store.Term) error {
			f.Lead(term, func() {})
			<-ctx.Done()
			return nil
		})
	})
	f.awaitLeadership(f.Controller)
	return f
}

func (f *busyFleet) count(t store.Txn) (bool, error) {
	before := f.records
	for _, e := range t.Puts {
		if strings.HasPrefix(e.Key, state.NodePath("n-00000000")) {
			f.records++
		}
	}
	if f.records > before {
		f.commits++
	}
	return false, nil
}

// runFor runs the leader's bookkeeping once a second. reports says whether a proxy reports in this second.
func (f *busyFleet) runFor(d time.Duration, reports func(node int) bool) {
	f.t.Helper()
	for range d / time.Second {
		f.Reports.Set(f.firstNode.id(), &iapmeshv1.NodeReport{})
		for i, id := range f.ids {
			if reports(i) {
				f.sizes[i]++
				f.Reports.Set(id, &iapmeshv1.NodeReport{
					AuditLogEnd: &iapmeshv1.AuditLogEnd{Run: audit.Run(5).String(), Size: f.sizes[i]}})
			}
		}
		must.Do(f.t, f.Provision.KeepAuditLogEnds(f.t.Context(), f.view()))
		must.Do(f.t, f.Provision.MarkSilentNodes(f.t.Context(), f.view()))
		f.clock.advance(time.Second)
		f.second++
	}
}

// wantRecorded checks that a proxy is marked silent, and that its record has its last reported position.
func (f *busyFleet) wantRecorded(node int) {
	f.t.Helper()
	if n := f.view().Keyring.Nodes[f.ids[node]]; !n.Silent || n.AuditLogEnd.Size != f.sizes[node] {
		f.t.Fatalf("%s: silent is %v and the log ends at %d, want true and %d", n.Name, n.Silent,
			n.AuditLogEnd.Size, f.sizes[node])
	}
}

func everyProxyReports(int) bool { return true }

func TestOverdueNodeReportsCauseFewCommits(t *testing.T) {
	t.Parallel()
	const nodes, gone = 400, 3
	for name, tc := range map[string]struct {
		late             int // proxies whose reports are late; the first few of them never report again
		minGap, maxGap   int // seconds between two reports of such a proxy
		commits, records int // upper limits for five minutes
	}{
		"a few proxies are late":          {late: 20, minGap: 16, maxGap: 45, commits: 65, records: 160},
		"all proxies are late":            {late: nodes, minGap: 16, maxGap: 45, commits: 2, records: 25},
		"all proxies seem to come and go": {late: nodes, minGap: 16, maxGap: 90, commits: 90, records: 2000},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newBusyFleet(t, nodes)
			f.runFor(time.Second, everyProxyReports)

			random, next := rand.New(rand.NewPCG(1, 2)), make([]int, nodes)
			f.runFor(5*time.Minute, func(i int) bool {
				if i >= tc.late {
					return f.second%5 == 0
				}
				if i < gone || f.second < next[i] {
					return false
				}
				next[i] = f.second + tc.minGap + random.IntN(tc.maxGap-tc.minGap+1)
				return true
			})

			t.Logf("%d commits rewrote %d records", f.commits, f.records)
			if f.commits > tc.commits || f.records > tc.records {
				t.Errorf("%d commits rewrote %d records, want at most %d commits and %d records",
					f.commits, f.records, tc.commits, tc.records)
			}
			for i := range gone {
				f.wantRecorded(i)
			}
		})
	}
}

func TestAuditLogEndOfSingleOverdueNodeIsStoredImmediately(t *testing.T) {
	t.Parallel()
	f := newBusyFleet(t, 30)
	f.runFor(time.Second, everyProxyReports)
	f.runFor(keyring.LiveWithin+time.Second, func(i int) bool { return i > 0 })

	if end := f.view().Keyring.Nodes[f.ids[0]].AuditLogEnd; end.Size != f.sizes[0] {
		t.Errorf("recorded end of the late proxy's audit log = %+v, want %d records", end, f.sizes[0])
	}
}

func TestRegionOutageUpdatesNodeRecordsInFullBatches(t *testing.T) {
	t.Parallel()
	const nodes = 400
	f := newBusyFleet(t, nodes)
	f.runFor(time.Second, everyProxyReports)

	f.runFor(keyring.SilentAfter, func(int) bool { return false })
	if f.records != nodes/2 {
		t.Errorf("%d records were rewritten at once, want %d", f.records, nodes/2)
	}

	f.runFor(20*time.Second, func(int) bool { return false })
	for i := range nodes {
		f.wantRecorded(i)
	}
	if f.commits != 8 || f.records != nodes {
		t.Errorf("%d commits rewrote %d records, want 8 commits and each record once", f.commits, f.records)
	}

	f.runFor(time.Second, everyProxyReports)
	for _, n := range f.view().Keyring.Nodes {
		if n.Silent {
			t.Fatalf("%s is still marked silent after its report", n.Name)
		}
	}
}
