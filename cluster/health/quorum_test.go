package health_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/health"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestQuorumOfAccountsForStoppedVotersAndPartitions(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		regions string // the region of each voter, as a letter; upper case if the voter has just stopped
		cuts    string // pairs of regions whose link is cut
		want    health.Quorum
	}{
		"healthy":             {"abc", "", health.Quorum{Voting: 3, Spare: 1}},
		"clean stop":          {"abC", "", health.Quorum{Voting: 2, Stopped: 1}},
		"one of five stopped": {"abcdE", "", health.Quorum{Voting: 4, Stopped: 1, Spare: 1}},
		"followers cut":       {"abc", "bc", health.Quorum{Voting: 3, LinksMatter: true}},
		"other region cut":    {"abc", "bx", health.Quorum{Voting: 3, Spare: 1}},
		"one cut among five":  {"abcde", "bc", health.Quorum{Voting: 5, Spare: 2}},
		"two pairs cut":       {"abbcc", "bc", health.Quorum{Voting: 5, LinksMatter: true}},
	} {
		status := &iapmeshv1.Status{Links: &iapmeshv1.Links{}}
		for i, letter := range strings.Split(tc.regions, "") {
			region := strings.ToLower(letter)
			status.Nodes = append(status.Nodes, &iapmeshv1.NodeStatus{Live: true, Voter: true, Leader: i == 0,
				Node: &iapmeshv1.Node{Region: region, State: iapmeshv1.NodeState_NODE_STATE_ACTIVE,
					Roles:       []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL},
					AuditLogEnd: &iapmeshv1.AuditLogEnd{Closed: letter != region}}})
		}
		for cut := range strings.FieldsSeq(tc.cuts) {
			status.Links.Links = append(status.Links.Links,
				&iapmeshv1.Link{From: cut[:1], To: cut[1:], State: iapmeshv1.LinkState_LINK_STATE_CUT})
		}

		tc.want.ControlNodes, tc.want.Voters = len(tc.regions), len(tc.regions)
		if got := health.QuorumOf(status); got != tc.want {
			t.Errorf("%s: QuorumOf() = %+v, want %+v", name, got, tc.want)
		}
	}
}
