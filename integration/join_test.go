package integration_test

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// joiners sends join requests to a mesh without running any node.
type joiners struct {
	mesh   *nodetest.Mesh
	secret keyring.ProvisioningSecret
	log    io.Writer
}

// newJoiners issues a provisioning key for proxies with the given maximum number of uses.
func newJoiners(t *testing.T, mesh *nodetest.Mesh, uses uint32) *joiners {
	t.Helper()
	secret := mesh.NewSecret()
	mesh.Issue("racers", secret.PublicKey(), func(r *iapmeshv1.IssueKeyRequest) { r.MaxUses = &uses })
	return &joiners{mesh, secret, io.Discard}
}

// join requests admission for a new node that uses the given clock. It contacts the regions in the given
// order.
func (j *joiners) join(
	ctx context.Context, name string, clock func() time.Time, regions ...*nodetest.Region,
) (*enroll.Enrollment, error) {
	_, nodeKey, err := ed25519.GenerateKey(nil)
	_, sessionKey, err2 := ed25519.GenerateKey(nil)
	sealing, err3 := seal.GenerateSealingKey()
	if err := errors.Join(err, err2, err3); err != nil {
		return nil, err
	}

	r := enroll.Request{
		Secret: j.secret, NodeKey: nodeKey, SessionKey: sessionKey, SealingKey: sealing.PublicKey(), Name: name,
		Region: "eu-west",
		Roles:  []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}, Logger: slog.New(slog.NewTextHandler(j.log, nil)),
		RetryEvery: 50 * time.Millisecond,
		Pinned:     func(pin [32]byte) peer.Pinned { return peer.Pinned{Pin: pin, Clock: clock} },
	}
	rand.Read(r.JoinID[:])
	for _, region := range regions {
		r.Addresses = append(r.Addresses, region.API())
	}
	return enroll.Join(ctx, r)
}

// record returns the leader's record of the key, and the nodes that joined with it.
func (j *joiners) record() *iapmeshv1.GetKeyResponse { return j.mesh.Key(j.secret.ID()) }

func TestConcurrentJoinsDoNotExceedKeyMaxUses(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	j := newJoiners(t, mesh, 3)
	ctx, cancel := context.WithTimeout(t.Context(), nodetest.Patience)
	defer cancel()

	outcomes := make([]error, 10)
	regions := mesh.Regions()
	var racing sync.WaitGroup
	for i := range outcomes {
		racing.Go(func() {
			_, outcomes[i] = j.join(ctx, fmt.Sprint("racer-", i), time.Now, regions[i%3], regions[(i+1)%3],
				regions[(i+2)%3])
		})
	}
	racing.Wait()

	admitted := map[string]bool{}
	var key *iapmeshv1.GetKeyResponse
	mesh.Eventually("the key is exhausted, even if a new leader answers", func() bool {
		key = j.record()
		return key.Key.State == iapmeshv1.KeyState_KEY_STATE_EXHAUSTED
	})
	for _, use := range key.Key.RecentUses {
		admitted[use.Name] = true
	}

	won := 0
	for i, err := range outcomes {
		name := fmt.Sprint("racer-", i)
		switch {
		case err == nil:
			won++
			if !admitted[name] {
				t.Errorf("%s was admitted, but is not among the key's recent uses: %v", name, key.Key.RecentUses)
			}
		case !fault.Is(err, fault.Exhausted):
			t.Errorf("join of %s: got error %v, want Exhausted", name, err)
		default:
			for winner := range admitted { // the error must name the nodes that used up the key
				if !strings.Contains(err.Error(), "("+winner+") at ") {
					t.Errorf("the join error of %s does not name the admitted node %s: %v", name, winner, err)
				}
			}
		}
	}

	if won != 3 || key.Key.Uses != 3 || len(key.Nodes) != 3 {
		t.Errorf("%d joins succeeded, key = %v, nodes under the key = %d; want 3 joins, 3 uses and 3 nodes",
			won, key.Key, len(key.Nodes))
	}
}

// A join that is in progress when the leader is lost still succeeds, and consumes only one use of the key.
func TestJoinsSucceedWhenLeaderIsLost(t *testing.T) {
	t.Parallel()
	const many = 8
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	j := newJoiners(t, mesh, 0)
	ctx, cancel := context.WithTimeout(t.Context(), nodetest.Patience)
	defer cancel()

	leader := mesh.Leader()
	var others []*nodetest.Region
	for _, r := range mesh.Regions() {
		if r != leader {
			others = append(others, r)
		}
	}

	begun := make(chan struct{}, many)
	outcomes := make([]error, many)
	var joining sync.WaitGroup
	for i := range outcomes {
		joining.Go(func() {
			begun <- struct{}{}
			_, outcomes[i] = j.join(ctx, fmt.Sprint("late-", i), time.Now, others[i%2], others[(i+1)%2])
		})
		if i == many/2 {
			<-begun
			mesh.Cut(leader.Name) // cut the leader off while half of the joins are in progress
		}
	}
	joining.Wait()
	mesh.Heal(leader.Name)

	for i, err := range outcomes {
		if err != nil {
			t.Errorf("join of late-%d during the loss of the leader: got error %v, want success", i, err)
		}
	}

	var key *iapmeshv1.GetKeyResponse
	mesh.Eventually("the key lists every joined node, whichever control node answers", func() bool {
		key = j.record()
		return len(key.Nodes) >= many
	})
	if key.Key.Uses != many || len(key.Nodes) != many {
		t.Errorf("the key has %d uses and %d nodes, want %d of each", key.Key.Uses, len(key.Nodes), many)
	}
}

// A joining node's clock matters only for validating the server's certificate. If the clock is too far off,
// the error says so.
func TestJoinToleratesSmallClockSkewAndExplainsLargeSkew(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	j := newJoiners(t, mesh, 0)

	for name, off := range map[string]time.Duration{"behind": -5 * time.Minute, "ahead": 23 * time.Hour} {
		clock := func() time.Time { return time.Now().Add(off) }
		if _, err := j.join(t.Context(), "clock-"+name, clock, mesh.In("eu-west")); err != nil {
			t.Errorf("join with the clock off by %v: got error %v, want success", off, err)
		}
	}

	for _, off := range []time.Duration{-30 * time.Minute, 26 * time.Hour} {
		clock := func() time.Time { return time.Now().Add(off) }
		_, err := j.join(t.Context(), "clock-wrong", clock, mesh.In("eu-west"))
		if !fault.Is(err, fault.Unauthenticated) ||
			!strings.Contains(err.Error(), "check the clock") {
			t.Errorf("join with the clock off by %v: got error %v, want Unauthenticated with \"check the clock\"", off, err)
		}
	}

	if key := j.record(); key.Key.Uses != 2 {
		t.Errorf("uses of the key = %d, want 2: joins that failed because of the clock must not count", key.Key.Uses)
	}
}

// cancelOnLog is a log writer that cancels a context when a line contains the given text.
type cancelOnLog struct {
	text string
	end  func()
}

func (e cancelOnLog) Write(line []byte) (int, error) {
	if strings.Contains(string(line), e.text) {
		e.end()
	}
	return len(line), nil
}

func TestJoinWaitingToReplaceNodeLogsReason(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	ctx, cancel := context.WithTimeout(t.Context(), nodetest.Patience)
	defer cancel()
	j := &joiners{mesh, mesh.NewSecret(), cancelOnLog{"replaces it once it has been silent for 1h", cancel}}
	mesh.Issue("fleet", j.secret.PublicKey(), func(r *iapmeshv1.IssueKeyRequest) {
		r.MaxUses, r.ReplaceAfter = new(uint32), durationpb.New(time.Hour)
	})

	if _, err := j.join(ctx, "web1", time.Now, mesh.Regions()[0]); err != nil {
		t.Fatal(err)
	}
	if _, err := j.join(ctx, "web1", time.Now, mesh.Regions()[0]); !errors.Is(err, context.Canceled) {
		t.Errorf("second join under the same name: got error %v, want context.Canceled after it logged why it waits", err)
	}
}

func TestRebuiltControlNodeReplacesOldVoter(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	key := mesh.IssueKey("controls", func(r *iapmeshv1.IssueKeyRequest) {
		r.Grants, r.MaxUses = []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL}, new(uint32)
		r.ReplaceAfter = durationpb.New(keyring.MinReplaceAfter)
	})
	control := nodetest.NodeOptions{Key: key, Roles: []string{"control"}}
	other, rebuilt := mesh.AddNodeWith("us-east", control), mesh.AddNodeWith("ap-south", control)
	mesh.AwaitVoters()

	old := rebuilt.NodeID()
	rebuilt.Stop()
	rebuilt.Wipe(mesh.In("eu-west"))
	rebuilt.Configure(func(c *node.Config) {
		c.Join.Key, c.Join.Timeout = node.Credential{File: key.File}, node.Duration(5*time.Second)
	})

	// Retry, because on a busy machine the leader may change, and a new leader restarts the replace_after
	// timer.
	mesh.Eventually("the new node joins", func() bool {
		for range keyring.MinReplaceAfter/keyring.LiveWithin + 1 {
			mesh.OutlastSilence()
		}
		return rebuilt.TryStart() == nil
	})
	mesh.Eventually("the new node votes instead of the old one", func() bool {
		voters, left := 0, false
		for _, n := range mesh.Status().Nodes {
			if n.Voter {
				voters++
			}
			left = left || n.Node.Id == old && n.Node.State == iapmeshv1.NodeState_NODE_STATE_LEFT && !n.Voter
		}
		return left && voters == 3
	})

	other.Stop()
	mesh.IssueKey("by-its-vote", nil)
}
