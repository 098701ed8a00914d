package robustness_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/testkit/tier"
)

// The points at which a restore-and-crash step can kill the leader.
const (
	duringReview = "review"
	afterConfirm = "confirmed"
)

// restoreAndCrash is like restore, but also kills the control node that ran the restore.
func (c *cluster) restoreAndCrash(args []string) error {
	if len(c.reachableControls()) < 3 || c.dependsOnLeader() {
		return errNotApplicable
	}
	if _, err := c.mesh.TryRestore(c.backup.snapshot); err != nil {
		return err
	}
	c.rewind()

	leader := c.leader()
	if args[0] == duringReview {
		c.kill(leader)
		c.confirm()
		return nil
	}

	resp := c.sendConfirmation()
	c.kill(leader)
	c.confirmed(resp.Rollout)
	return nil
}

// The killed leader stays down until the sequence ends. A snapshot needs the key of every recipient group,
// and a join needs the CA key.
func TestRestoreSurvivesLossOfLeader(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	const useKeys = "snapshot; join p3; sign-in p1 b1 ana; sign-in p3 b2 bob; block ana"
	for name, text := range map[string]string{
		"during the review": "etcd 3; restore-and-crash review; " + useKeys,
		"after confirming":  "etcd 3; restore-and-crash confirmed; " + useKeys,
		"released proxy":    "etcd 3; join p2; restore-and-crash confirmed; release p2; block ana",
		"between commits":   "etcd 3; interrupt restore crash 2; interrupt confirm crash 2; " + useKeys,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			playEveryStep(t, text)
		})
	}
}
