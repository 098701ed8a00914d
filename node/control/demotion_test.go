package control_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/txn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// votersWorld is a leader with additional voting control nodes, each in its own region.
type votersWorld struct {
	*fixture
	members *fakeVoters
	others  []*joiner
}

func startVoters(t *testing.T, others int) *votersWorld {
	t.Helper()
	w := &votersWorld{fixture: newFixture(t), members: &fakeVoters{demotes: true, members: map[string]rollout.Voter{}}}
	must.Do(t, w.members.set(w.firstNode.id(), "127.0.0.1:1", true))
	w.configure(func(c *control.Config) { c.Voters = w.members })
	w.start()

	for i := range others {
		w.others = append(w.others, w.joined(w.boot, fmt.Sprint("c", i), fmt.Sprint("r", i), iapmeshv1.Role_ROLE_CONTROL))
	}

	waittest.Eventually(w.t, "all control nodes are voters", func() bool {
		w.pass(time.Second)
		return w.voters() == others+1
	})
	for range 2 { // let time pass, so that the leader no longer counts as newly elected
		w.pass(keyring.LiveWithin / 2)
	}
	return w
}

func (w *votersWorld) voters() (n int) {
	servers, _ := w.members.Servers(w.t.Context())
	for _, s := range servers {
		if s.Voter {
			n++
		}
	}
	return n
}

func TestShrinkingFromFiveNodesKeepsVoterCountOdd(t *testing.T) {
	t.Parallel()
	for name, remove := range map[string]func(*votersWorld, *joiner) error{
		"leave": func(w *votersWorld, j *joiner) error {
			_, err := w.server(callerIs(j), nil).Leave(w.t.Context(), &iapmeshv1.LeaveRequest{})
			if w.voters()%2 == 0 {
				w.t.Errorf("Leave returned with %d voters, want an odd number", w.voters())
			}
			return err
		},
		"delete": func(w *votersWorld, j *joiner) error {
			return errOf2(w.Provision.RemoveNode(txn.WithCaller(w.t.Context(), "admin/ana"),
				&iapmeshv1.RemoveNodeRequest{Node: j.id()}))
		},
		"revoke": func(w *votersWorld, j *joiner) error { return errOf2(w.revoke(onNode, j.id(), false)) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := startVoters(t, 4)
			for i, want := range []int{3, 3, 1, 1} {
				waittest.Eventually(w.t, "the removal succeeds instead of asking for a retry", func() bool {
					err := remove(w, w.others[i])
					if !fault.Is(err, fault.Unavailable) {
						must.Do(t, err)
					}
					return err == nil
				})
				if i != 2 { // don't wait after the third removal: the last one follows at once, as in a script
					waittest.Eventually(w.t, fmt.Sprint(want, " voters"), func() bool {
						member, _ := w.members.votes(w.others[i])
						return !member && w.voters() == want
					})
				}
			}
		})
	}
}

func TestDeadControlNodeIsDemotedFirst(t *testing.T) {
	t.Parallel()
	w := startVoters(t, 4)
	dead := w.others[1]
	w.members.silence(dead.id(), time.Hour)

	must.Do(t, errOf2(w.server(callerIs(w.others[0]), nil).Leave(t.Context(), &iapmeshv1.LeaveRequest{})))
	if _, voter := w.members.votes(dead); voter || w.voters() != 3 {
		t.Errorf("voters = %d and the dead node votes = %t, want 3 and false", w.voters(), voter)
	}
}

// A node that has just stopped still counts as live. If it became a voter, the mesh could not commit
// anything.
func TestRecentlyStoppedNodeIsNotPromotedToVoter(t *testing.T) {
	t.Parallel()
	w := startVoters(t, 2)
	must.Do(t, errOf2(w.server(callerIs(w.others[0]), nil).Leave(t.Context(), &iapmeshv1.LeaveRequest{})))
	w.members.silence(w.others[1].id(), keyring.LiveWithin)

	_, err := w.TransferLeadership(txn.WithCaller(t.Context(), "admin/ana"), &iapmeshv1.TransferLeadershipRequest{})
	wantKind(t, "a transfer", err, fault.Conflict, "cannot become a voter: it is not responding")
	if w.voters() != 1 {
		t.Errorf("voters = %d, want 1", w.voters())
	}
}
