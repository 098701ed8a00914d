package integration_test

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// A key that would expire within seconds is rotated into a file repeatedly, and a new node joins with the
// key in that file.
func TestScheduledRotationWritesUsableJoinKeyToFile(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	rotator := mesh.In("us-east")
	file := filepath.Join(t.TempDir(), "edge.key")
	rotator.RotateIntoFile("edge", file)
	// The key is rotated when a quarter of its eight-second lifetime is left.
	first := mesh.IssueScheduled("edge", mesh.NewSecret().PublicKey(), 8*time.Second, rotator)

	var inFile keyring.ProvisioningSecret
	mesh.Eventually("the key has been rotated twice", func() bool {
		data, err := os.ReadFile(file)
		if err != nil {
			return false
		}
		if inFile, err = keyring.ParseSecret(string(data)); err != nil {
			t.Errorf("the key file cannot be parsed, so it was not written atomically: %v", err)
		}
		return len(mesh.Keys("edge")) >= 3
	})

	for _, k := range mesh.Keys("edge") {
		if k.Id == first.Id && (k.Successor == "" || k.State == iapmeshv1.KeyState_KEY_STATE_ACTIVE) {
			t.Errorf("the first key is %v with the successor %q, want it no longer active and with a successor",
				k.State, k.Successor)
		}
		if k.Id != first.Id && (k.ProposedBy == "" || k.Rotator != first.Rotator) {
			t.Errorf("key %s was proposed by %q and has the rotator %q, want a proposer and the first key's rotator",
				k.Id, k.ProposedBy, k.Rotator)
		}
	}

	mesh.Eventually("the audit log has both phases of a rotation", func() bool {
		seen := map[string]bool{}
		for _, r := range mesh.Records(&iapmeshv1.QueryRequest{Kind: "rotation"}) {
			for _, action := range []string{"key.propose", "key.rotate"} {
				seen[action] = seen[action] || strings.Contains(r.String(), action)
			}
			if secret := inFile.String(); strings.Contains(r.String(), secret[len("iapk_")+17:]) {
				t.Error("an audit record contains the key's secret")
			}
		}
		return seen["key.propose"] && seen["key.rotate"]
	})

	// A key of eight seconds can expire during a join, so give the chain a longer lifetime first.
	longLived := mesh.NewSecret()
	_, err := profile.Unary(t.Context(), dialOwner(t, mesh), iapmeshv1.KeyServiceClient.RotateKey,
		&iapmeshv1.RotateKeyRequest{Key: "edge", SuccessorPublicKey: longLived.PublicKey(),
			Ttl: durationpb.New(time.Hour)})
	mustCommit(t, err)
	requestRotation(t, mesh, longLived.ID())
	mesh.Eventually("the rotator has stored a long-lived key", func() bool {
		return mesh.Key(longLived.ID()).Key.Successor != ""
	})

	mesh.AddNodeWithKey(file, "edge", "proxy")
	ana := mesh.In("edge").SignIn("ana@example.com")
	mesh.In("eu-west").EventuallyServes(ana)
}

// requestRotation makes the scheduled rotation of a key due.
func requestRotation(t *testing.T, mesh *nodetest.Mesh, id string) {
	t.Helper()
	_, err := profile.Unary(t.Context(), dialOwner(t, mesh), iapmeshv1.RotationServiceClient.RequestKeyRotation,
		&iapmeshv1.RequestKeyRotationRequest{Key: id})
	mustCommit(t, err)
}

// dialOwner returns a client of the mesh's owner that waits through elections.
func dialOwner(t *testing.T, mesh *nodetest.Mesh) *profile.Client {
	t.Helper()
	client, err := mesh.Profile().Dial()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })

	client.Patience = nodetest.Patience
	return client
}

// mustCommit fails the test if a change was refused. A client that loses the response in an election repeats the
// call and gets a conflict, so a conflict is only logged, and the caller must check the resulting state.
func mustCommit(t *testing.T, err error) {
	t.Helper()
	if fault.Is(err, fault.Conflict) {
		t.Logf("ignoring a conflict, which a retried call can cause: %v", err)
	} else if err != nil {
		t.Fatal(err)
	}
}

// Only a key's rotator may propose a successor or complete a rotation; any other node is refused, even a
// control node. A node that joins with a key that is only proposed is asked to retry, and joins once the
// rotation is complete.
func TestOnlyDesignatedNodeCanProposeAndCompleteKeyRotation(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	rotator := mesh.In("us-east")
	first := mesh.IssueScheduled("edge", mesh.NewSecret().PublicKey(), time.Hour, rotator)
	requestRotation(t, mesh, first.Id)

	ctx, cancel := context.WithTimeout(t.Context(), 3*nodetest.Patience)
	defer cancel()
	propose := func(from *nodetest.Region, next keyring.ProvisioningSecret) error {
		return callAs(ctx, from.DataDir(), func(ctx context.Context, c iapmeshv1.MeshServiceClient) error {
			_, err := c.ProposeSuccessor(ctx,
				&iapmeshv1.ProposeSuccessorRequest{KeyId: first.Id, SuccessorPublicKey: next.PublicKey()})
			return err
		})
	}

	complete := func(from *nodetest.Region, next keyring.ProvisioningSecret) error {
		return callAs(ctx, from.DataDir(), func(ctx context.Context, c iapmeshv1.MeshServiceClient) error {
			_, err := c.CompleteRotation(ctx, &iapmeshv1.CompleteRotationRequest{KeyId: first.Id, SuccessorId: next.ID()})
			return err
		})
	}

	for _, region := range []*nodetest.Region{mesh.In("eu-west"), mesh.In("ap-south"), rotator} {
		next := mesh.NewSecret()
		if region != rotator {
			if err := propose(region, next); !fault.Is(err, fault.Denied) ||
				!strings.Contains(err.Error(), "not its rotator") {
				t.Errorf("ProposeSuccessor by %s: got error %v, want Denied with \"not its rotator\"", region.Name, err)
			}
			continue
		}
		mesh.Eventually("the rotator's proposal is accepted",
			func() bool { return propose(region, next) == nil })
		for _, other := range []*nodetest.Region{mesh.In("eu-west"), mesh.In("ap-south")} {
			if err := complete(other, next); !fault.Is(err, fault.Denied) {
				t.Errorf("CompleteRotation by %s: got error %v, want Denied", other.Name, err)
			}
		}

		file := filepath.Join(t.TempDir(), "next.key")
		if err := os.WriteFile(file, []byte(next.String()), 0o600); err != nil {
			t.Fatal(err)
		}
		unavailableJoinCounts := func() (lines string) { // the counters of all control nodes
			for _, name := range []string{"eu-west", "us-east", "ap-south"} {
				_, after, _ := strings.Cut(mesh.In(name).Metrics(), `iapmesh_join_attempts_total{result="unavailable"}`)
				line, _, _ := strings.Cut(after, "\n")
				lines += line
			}
			return lines
		}

		before := unavailableJoinCounts()
		early := mesh.StartNodeByKey(file, "edge", "proxy")
		mesh.Eventually("the early join has been asked to retry", func() bool { return unavailableJoinCounts() != before })
		if err := complete(region, next); err != nil {
			t.Errorf("CompleteRotation by the rotator: got error %v, want success", err)
		}
		early.AwaitReady()
	}

	keys := 0
	mesh.Eventually("the mesh lists the first key and its successor", func() bool {
		keys = len(mesh.Keys("edge"))
		return keys >= 2
	})
	if keys != 2 {
		t.Errorf("the mesh has %d keys named edge, want 2: the first key and its successor", keys)
	}
}
