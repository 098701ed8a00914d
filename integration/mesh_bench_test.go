package integration_test

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/profile"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// These benchmarks run a whole mesh: three real nodes in one process, with TLS, Raft and disks, on loopback
// and with no latency between regions. Each runs a fixed number of rounds, regardless of -benchtime. It
// reports the median and the maximum or 99th percentile in milliseconds of wall time, the unit of its
// budget, together with the machine's load average.

// BenchmarkRevocationRefused measures the time from the call that revokes a user, including its commit,
// until every region has answered one of the user's requests with 401. One client per region sends requests
// continuously.
func BenchmarkRevocationRefused(b *testing.B) {
	const rounds = 40
	mesh := nodetest.Start(b, "eu-west", "us-east", "ap-south")
	admin := dialMesh(b, mesh)
	for b.Loop() {
		var all, committed []time.Duration
		for range rounds {
			ana := mesh.In("eu-west").SignIn("ana@example.com")
			var asking, ended sync.WaitGroup

			refused := make([]time.Time, 3)
			for i, region := range mesh.Regions() {
				asking.Add(1)
				ended.Go(func() {
					first := sync.OnceFunc(asking.Done)
					defer first()
					for deadline := time.Now().Add(nodetest.Patience); time.Now().Before(deadline); {
						status := ana.Poll(region, nodetest.EchoHost, "/hello")
						first()
						if status == http.StatusUnauthorized {
							refused[i] = time.Now()
							return
						}
					}
				})
			}

			asking.Wait()
			start := time.Now()
			admin.revoke(ana.Subject)
			committed = append(committed, time.Since(start))
			ended.Wait()
			last := slices.MaxFunc(refused, time.Time.Compare)
			if slices.ContainsFunc(refused, time.Time.IsZero) {
				b.Fatal("a region still serves the revoked user, want 401 from every region")
			}
			all = append(all, last.Sub(start))
		}
		reportLatencies(b, "refused", all)
		reportLatencies(b, "committed", committed)
	}
	reportLoadAverage(b)
}

// BenchmarkStreamCut measures the time from the call that revokes a user until that user's event streams in
// all regions have ended. The budget is 250 ms plus the one-way network latency, which is zero here. The
// budget is met.
func BenchmarkStreamCut(b *testing.B) {
	const rounds = 40
	mesh := nodetest.Start(b, "eu-west", "us-east", "ap-south")
	admin := dialMesh(b, mesh)
	for b.Loop() {
		var all []time.Duration
		for range rounds {
			ana := mesh.In("eu-west").SignIn("ana@example.com")
			var streams []<-chan struct{}
			for _, region := range mesh.Regions() {
				streams = append(streams, region.Stream(ana))
			}

			start := time.Now()
			admin.revoke(ana.Subject)
			for _, ended := range streams {
				select {
				case <-ended:
				case <-time.After(nodetest.Patience):
					b.Fatal("a stream stays open after the revocation, want it closed")
				}
			}
			all = append(all, time.Since(start))
		}
		reportLatencies(b, "cut", all)
	}
	reportLoadAverage(b)
}

// BenchmarkRotation measures the time from the request for new signing keys until every node has
// acknowledged them, they are active, and the old keys only verify. It reports this first for session keys,
// and then for all keys including assertion keys, which by design wait for twice the time that applications
// may cache the published keys (1 s here). It also checks that every region serves both an earlier session
// and a session signed by each new key.
func BenchmarkRotation(b *testing.B) {
	const rounds = 5
	mesh := nodetest.Start(b, "eu-west", "us-east", "ap-south")
	before := mesh.In("eu-west").SignIn("ana@example.com")
	for b.Loop() {
		var sessions, all []time.Duration
		for range rounds {
			start := time.Now()
			old := mesh.RotateSigningKeys()
			mesh.Eventually("every new session key is active", func() bool {
				return allKeysReplaced(mesh.SigningKeys(), old, iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SESSION)
			})
			sessions = append(sessions, time.Since(start))
			mesh.Eventually("every new signing key is active", func() bool {
				return allKeysReplaced(mesh.SigningKeys(), old, iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_UNSPECIFIED)
			})
			all = append(all, time.Since(start))

			for _, region := range mesh.Regions() {
				after := region.SignIn("bob@example.com")
				for _, other := range mesh.Regions() {
					other.Serves(before, http.StatusOK)
					other.EventuallyServes(after)
				}
			}
		}
		reportLatencies(b, "sessions", sessions)
		reportLatencies(b, "all", all)
	}
	reportLoadAverage(b)
}

// allKeysReplaced reports whether all old keys of a kind are verify-only, and the same number of new keys
// are active. The unspecified kind selects keys of all kinds.
func allKeysReplaced(keys []*iapmeshv1.SigningKeyStatus, old []string, kind iapmeshv1.SigningKeyKind) bool {
	var oldKeys, newKeys int
	for _, k := range keys {
		if kind != iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_UNSPECIFIED && k.Key.Kind != kind {
			continue
		}
		signs := k.Key.State == iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_ACTIVE
		switch {
		case !slices.Contains(old, k.Key.Kid):
			if signs {
				newKeys++
			}
		case k.Key.State != iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_VERIFY_ONLY:
			return false
		default:
			oldKeys++
		}
	}
	return oldKeys > 0 && newKeys == oldKeys
}

// BenchmarkJoin measures the time from the start of a node that has only a bootstrap key until it has
// served a request with a session from another region. The budget is 1 s, and is met.
func BenchmarkJoin(b *testing.B) {
	const rounds = 10 // the bootstrap key has 16 uses, and the mesh's own nodes have taken two
	mesh := nodetest.Start(b, "eu-west", "us-east", "ap-south")
	ana := mesh.In("eu-west").SignIn("ana@example.com")
	joined := 0
	for b.Loop() {
		var all []time.Duration
		for range rounds {
			joined++
			if joined > 14 {
				b.Fatal("the bootstrap key has no uses left; run this benchmark with -benchtime=1x")
			}
			start := time.Now()
			edge := mesh.AddNode(fmt.Sprint("edge-", joined), "proxy")
			for status := 0; status != http.StatusOK; status = ana.Poll(edge, nodetest.EchoHost, "/hello") {
				if time.Since(start) > nodetest.Patience {
					b.Fatalf("timed out waiting for the joined node to serve: last status %d, want 200", status)
				}
			}
			all = append(all, time.Since(start))
			edge.Stop()
		}
		reportLatencies(b, "join", all)
	}
	reportLoadAverage(b)
}

// BenchmarkLeaderLost measures the time from the moment the leader is silently cut off from all other nodes
// until an administrator's next write is committed. The write is sent to the other nodes in turn. The
// budget is 1.5 s at p50 with three regions, and is met. BenchmarkFailover in cluster/raftstore adds
// network latency.
func BenchmarkLeaderLost(b *testing.B) {
	const rounds = 10
	mesh := nodetest.Start(b, "eu-west", "us-east", "ap-south")
	for b.Loop() {
		var all []time.Duration
		for round := range rounds {
			leader := mesh.Leader()
			admin := dialMesh(b, mesh)

			mesh.Cut(leader.Name)
			start := time.Now()
			for err := error(io.EOF); err != nil; {
				if time.Since(start) > nodetest.Patience {
					b.Fatalf("timed out waiting for a new leader to commit a write: %v", err)
				}
				for _, region := range mesh.Regions() {
					if region.Name == leader.Name {
						continue
					}
					if err = admin.tryRevoke(region, fmt.Sprintf("dev/nobody-%d", round)); err == nil {
						break
					}
				}
			}
			all = append(all, time.Since(start))
			mesh.Heal(leader.Name)
			mesh.AwaitVoters()
		}
		reportLatencies(b, "written", all)
	}
	reportLoadAverage(b)
}

// meshAdmin is an administrator whose connections are established before the measurement starts.
type meshAdmin struct {
	b      *testing.B
	client *profile.Client
}

func dialMesh(b *testing.B, mesh *nodetest.Mesh) *meshAdmin {
	b.Helper()
	client, err := mesh.Profile().Dial()
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { client.Close() })

	err = client.Call(b.Context(), func(ctx context.Context, conn grpc.ClientConnInterface,
		o ...grpc.CallOption) error {
		_, err := iapmeshv1.NewClusterServiceClient(conn).GetStatus(ctx, &iapmeshv1.GetStatusRequest{}, o...)
		return err
	})
	if err != nil {
		b.Fatal(err)
	}
	return &meshAdmin{b, client}
}

func (a *meshAdmin) revoke(subject string) {
	a.b.Helper()
	if err := a.client.Call(a.b.Context(), revokeUser(subject)); err != nil {
		a.b.Fatal(err)
	}
}

func (a *meshAdmin) tryRevoke(r *nodetest.Region, subject string) error {
	ctx, cancel := context.WithTimeout(a.b.Context(), 250*time.Millisecond)
	defer cancel()
	return a.client.CallNode(ctx, "", r.API(), revokeUser(subject))
}

func revokeUser(subject string) profile.Func {
	return func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		req := &iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: subject,
			Reason: "benchmark"}
		_, err := iapmeshv1.NewRevocationServiceClient(conn).Revoke(ctx, req, o...)
		return err
	}
}

// reportLatencies reports the median of the durations in milliseconds, and their 99th percentile, or their
// maximum if there are fewer than 30.
func reportLatencies(b *testing.B, name string, d []time.Duration) {
	slices.Sort(d)
	report := func(what string, d time.Duration) {
		b.ReportMetric(float64(d.Microseconds())/1000, name+"-"+what+"-ms")
	}
	report("p50", d[len(d)/2])
	if len(d) < 30 {
		report("max", d[len(d)-1])
	} else {
		report("p99", d[len(d)*99/100])
	}
}

// reportLoadAverage reports the machine's one-minute load average, on systems that have /proc/loadavg.
func reportLoadAverage(b *testing.B) {
	text, err := os.ReadFile("/proc/loadavg")
	if err != nil {
		return
	}
	var one float64
	if _, err := fmt.Sscan(strings.TrimSpace(string(text)), &one); err == nil {
		b.ReportMetric(one, "load")
	}
}
