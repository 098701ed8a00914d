package integration_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestLeadershipTransferIsAuditedAndSkipsQuarantinedNodes(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	mesh.Eventually("quarantining the leader is refused", func() bool {
		r := mesh.Leader()
		_, err := r.TryQuarantine()
		if err == nil { // the node had just lost the leadership, so undo and retry
			r.Release()
			mesh.AwaitVoters()
		}
		return nodetest.RefusedAsLeader(err)
	})

	// An election can move the leadership at any time, even right after a transfer, so each attempt starts
	// from the current leader.
	var first *nodetest.Region
	var from, to string
	mesh.Eventually("the leadership is transferred to a follower", func() bool {
		first = mesh.Leader()
		second := mesh.Follower()
		from, to = first.NodeID(), second.NodeID()
		resp, err := mesh.TryTransferLeadership(second.Config().Name)
		return err == nil && resp.From == from && resp.Leader == to && mesh.Leader() == second
	})

	mesh.Eventually("a transfer to the current leader succeeds without a change", func() bool {
		again, err := mesh.TryTransferLeadership(to)
		return err == nil && again.Leader == to && again.From == to
	})

	mesh.Eventually("the audit log has the record of the transfer", func() bool {
		for _, r := range mesh.Records(&iapmeshv1.QueryRequest{Kind: "admin"}) {
			record, err := audit.Decode(r.Record)
			if err != nil {
				t.Fatal(err)
			}
			if d := record.Detail; d["action"] == "control.transfer" && d["from"] == from && d["leader"] == to &&
				record.Actor.Subject == "admin/root" {
				return true
			}
		}
		return false
	})

	mesh.AwaitVoters() // wait until the new leader has heard from all voters
	mesh.Eventually("the former leader is quarantined", func() bool {
		_, err := first.TryQuarantine()
		if nodetest.RefusedAsLeader(err) {
			_, _ = mesh.TryTransferLeadership(to) // the former leader was elected again
		} else if err != nil {
			t.Fatal(err)
		}
		return err == nil
	})

	// A transfer without a target must pick the third node, and never the quarantined one.
	mesh.Eventually("the third node leads", func() bool {
		resp, err := mesh.TryTransferLeadership("")
		return err == nil && resp.Leader != to && resp.Leader != from
	})
}
