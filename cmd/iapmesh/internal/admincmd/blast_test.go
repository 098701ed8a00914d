package admincmd

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli/clitest"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestRevocationImpactTreeListsEffects(t *testing.T) {
	t.Parallel()
	quarantined := &iapmeshv1.NodeChange{
		Node: &iapmeshv1.Node{Id: "n-1", Name: "px-1", Region: "eu-west",
			State: iapmeshv1.NodeState_NODE_STATE_QUARANTINED},
		Before: iapmeshv1.NodeState_NODE_STATE_ACTIVE,
	}
	sessionKey := func(kid, node string) *iapmeshv1.SigningKey {
		return &iapmeshv1.SigningKey{Kid: kid, Node: node, Kind: iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SESSION,
			State: iapmeshv1.SigningKeyState_SIGNING_KEY_STATE_VERIFY_ONLY}
	}

	for name, tc := range map[string]struct {
		blast *iapmeshv1.BlastRadius
		want  string
	}{
		"nothing": {&iapmeshv1.BlastRadius{Sessions: &iapmeshv1.SessionCount{Silent: 2}}, `revoked
└─ nothing else changes
`},
		"refused": {&iapmeshv1.BlastRadius{Refusal: "it leads", Nodes: []*iapmeshv1.NodeChange{quarantined}}, `revoked
├─ REFUSED: the mesh would not commit this: it leads
└─ node px-1 (eu-west): active → quarantined
`},
		"all": {&iapmeshv1.BlastRadius{
			Nodes:       []*iapmeshv1.NodeChange{quarantined},
			SigningKeys: []*iapmeshv1.SigningKey{sessionKey("s-1", "n-1"), sessionKey("s-2", "n-left")},
			Routes:      []*iapmeshv1.RouteLoss{{Route: "echo", Region: "eu-west"}},
			Sessions:    &iapmeshv1.SessionCount{AtLeast: 3, AtMost: 4, Silent: 2},
		}, `revoked
├─ node px-1 (eu-west): active → quarantined
├─ session key s-1 of px-1: verify-only → revoked
├─ session key s-2 of n-left: verify-only → revoked
├─ route echo has no proxy left in eu-west
├─ 3 to 4 live sessions end
└─ proxies not reporting: 2; sessions seen only by those proxies are not counted
`},
	} {
		got := clitest.Render(t, blastTree("revoked", tc.blast).draw)
		if diff := cmp.Diff(tc.want, got); diff != "" {
			t.Errorf("%s: tree differs (-want +got):\n%s", name, diff)
		}
	}
}

func TestNodeDenialOutputMentionsSSHServers(t *testing.T) {
	t.Parallel()
	for kind, want := range map[keyring.DenialKind]bool{keyring.DenyNode: true, keyring.DenySubject: false} {
		got := clitest.Render(t, func(table *cli.Table) { deniedLines(table, &denialResult{Kind: kind}, nil) })
		if strings.Contains(got, "ssh://") != want {
			t.Errorf("output for a denial of kind %s = %s, want ssh:// mentioned = %v", kind, got, want)
		}
	}
}
