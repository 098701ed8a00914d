package control_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// reportsSessions makes a node report how many sessions it has seen from each issuing node.
func (w *fixture) reportsSessions(by *joiner, minted ...*iapmeshv1.MintedSessions) {
	v := w.view()
	w.Reports.Set(by.id(), &iapmeshv1.NodeReport{Revision: state.RevisionProto(v.Revision), Minted: minted})
}

func mintedBy(minter *joiner, sessions uint64) *iapmeshv1.MintedSessions {
	return &iapmeshv1.MintedSessions{Node: minter.id(), Sessions: sessions}
}

func countText(c *iapmeshv1.SessionCount) string {
	text := fmt.Sprint(c.AtLeast)
	if c.AtMost != c.AtLeast {
		text += fmt.Sprint("-", c.AtMost)
	}
	if c.Silent > 0 {
		text += fmt.Sprintf(" (%d silent)", c.Silent)
	}
	return text
}

// lineageText renders a lineage as text, with one line per key and one line per node.
func lineageText(l *iapmeshv1.Lineage, names map[string]string) string {
	var lines []string
	for _, k := range l.Keys {
		lines = append(lines, fmt.Sprintf("%s %s: %s", names[k.Key.Id],
			strings.ToLower(strings.TrimPrefix(k.Key.State.String(), "KEY_STATE_")), countText(k.Sessions)))
		for _, n := range k.Nodes {
			lines = append(lines, fmt.Sprintf("  %s/%s bound to %s, live %v, %d keys: %s", n.Node.Region, n.Node.Name,
				names[n.Node.BoundKey], n.Live, len(n.SigningKeys), countText(n.Sessions)))
		}
	}
	return strings.Join(append(lines, "in all: "+countText(l.Sessions)), "\n")
}

func TestLineageCoversWholeRotationChain(t *testing.T) {
	t.Parallel()
	w := start(t)
	secret := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Name = "fleet" })
	one := w.joined(secret, "web-1", "eu-west")
	next, err := keyring.GenerateKey(w.pin, nil)
	must.Do(t, err)
	_, _, _, err = w.Provision.RotateKey(t.Context(), "admin/ana", &iapmeshv1.RotateKeyRequest{Key: "fleet",
		SuccessorPublicKey: next.PublicKey(), Grace: durationpb.New(time.Hour)})
	must.Do(t, err)

	two, other := w.joined(next, "web-2", "us-east"), w.joined(w.issue(nil), "other", "us-east")
	names := map[string]string{secret.ID(): "first", next.ID(): "second"}
	w.awaitBound(one, next.ID())

	w.reportsSessions(w.firstNode, mintedBy(one, 7), mintedBy(two, 1))
	w.reportsSessions(one, mintedBy(one, 2), mintedBy(other, 3), &iapmeshv1.MintedSessions{Node: "n-unknown", Sessions: 1000})
	w.reportsSessions(two, mintedBy(two, 2))
	// The node "other" sends no report.
	want := `first retiring: 7-9 (1 silent)
  eu-west/web-1 bound to second, live true, 1 keys: 7-9 (1 silent)
second active: 2-3 (1 silent)
  us-east/web-2 bound to second, live true, 1 keys: 2-3 (1 silent)
in all: 9-12 (1 silent)`

	for _, ref := range []string{secret.ID(), next.ID(), "fleet"} {
		l, err := w.descendants(ref)
		must.Do(t, err)
		if diff := cmp.Diff(want, lineageText(l, names)); diff != "" {
			t.Errorf("lineage of %s (-want +got):\n%s", ref, diff)
		}
		if len(l.Nodes) != 4 || !slices.ContainsFunc(l.Nodes,
			func(n *iapmeshv1.Node) bool { return n.Id == other.id() && len(n.PublicKey) == 32 }) {
			t.Errorf("the lineage lists %d nodes, want all four with their public keys", len(l.Nodes))
		}
	}

	// A node that has not reported for too long counts as silent, and its last report is ignored.
	w.reportsSessions(other)
	w.clock.advance(keyring.LiveWithin + time.Second)
	w.reportsSessions(two, mintedBy(two, 2))
	l, err := w.descendants("fleet")
	must.Do(t, err)
	if got := countText(l.Sessions); got != "2 (3 silent)" || l.Keys[0].Nodes[0].Live ||
		l.Keys[0].Nodes[0].LastSeen == nil {
		t.Errorf("after the reports expired: sessions = %s, web-1 = %+v; want \"2 (3 silent)\", and web-1 not live but with LastSeen set",
			got, l.Keys[0].Nodes[0])
	}

	_, err = w.descendants("nobody's")
	wantKind(t, "unknown key", err, fault.NotFound, "there is no key")
}

// A new leader has not received any reports yet, so it derives a node's last-seen time from the node's
// certificate.
func TestLastSeenFollowsJoinReportAndRenewal(t *testing.T) {
	t.Parallel()
	w := start(t)
	joined := w.clock.now()
	j := w.joined(w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Name = "fleet" }), "web-1", "eu-west")

	seen := func() string {
		l, err := w.descendants("fleet")
		must.Do(t, err)
		return l.Keys[0].Nodes[0].LastSeen.AsTime().Sub(joined).String()
	}

	for _, step := range []struct {
		name string
		do   func()
		want string
	}{
		{"it has joined, and never reported", func() {}, "0s"},
		{"it reports", func() { w.clock.advance(time.Minute); w.reportsSessions(j) }, "1m0s"},
		{"it renews", func() {
			w.clock.advance(time.Minute)
			must.Do(t,
				errOf2(w.Provision.Renew(t.Context(), j.id(), j.body.Csr)))
		}, "2m0s"},
	} {
		step.do()
		waittest.Eventually(w.t, step.name+": "+step.want, func() bool { return seen() == step.want })
	}
}

// A malicious node cannot use up the leader's memory with a report, or name nodes that do not exist.
func TestReportedSessionCountsAreBounded(t *testing.T) {
	t.Parallel()
	w := start(t)
	j := w.joined(w.boot, "web-1", "eu-west")
	many := []*iapmeshv1.MintedSessions{{Node: strings.Repeat("n", 5000)}, mintedBy(j, 1<<60)}
	for range 500 {
		many = append(many, mintedBy(j, 1))
	}

	w.reportsSessions(j, many...)

	report, _ := w.Reports.Get(j.id())
	if len(report.Minted) != 100 || report.Minted[0].Sessions != 1 {
		t.Errorf("the stored report has %d entries, the first is %v; want 100 entries, the first with 1 session",
			len(report.Minted), report.Minted[0])
	}
}

func TestRevocationPreviewShowsBlastRadius(t *testing.T) {
	t.Parallel()
	w := start(t)
	must.Do(t, errOf2(w.Apply(t.Context(), "admin/ana", apply(t, lineageYAML))))
	secret := w.issue(nil)
	bystander, j := w.joined(w.boot, "bystander", "eu-west"), w.joined(secret, "web-1", "us-east")
	w.allNodesReport()
	w.reportsSessions(w.firstNode, mintedBy(j, 2), mintedBy(bystander, 1))
	waittest.Eventually(w.t, "us-east has an assertion key",
		func() bool { return w.view().Keyring.ActiveAssertionKey("us-east", "") != nil })

	for cascade, want := range map[iapmeshv1.Cascade]string{
		iapmeshv1.Cascade_CASCADE_KEEP:       "nodes [] keys 0 sessions 0 lost []",
		iapmeshv1.Cascade_CASCADE_QUARANTINE: "nodes [web-1 quarantined] keys 1 sessions 2 lost [billing/us-east]",
		// The second key is the assertion key that the node could decrypt.
		iapmeshv1.Cascade_CASCADE_KILL: "nodes [web-1 revoked] keys 2 sessions 2 lost [billing/us-east]",
	} {
		before := w.key(secret.ID())
		key, blast, err := w.Provision.PreviewKeyRevocation(t.Context(), "admin/ana",
			&iapmeshv1.RevokeKeyRequest{Key: secret.ID(), Cascade: cascade})
		must.Do(t, err)
		if got := blastText(blast); got != want || blast.Refusal != "" || key.State != keyring.KeyRevoked ||
			w.key(secret.ID()) != before || w.node(j).State != keyring.NodeActive {
			t.Errorf("preview of %s = %s, want %s; refusal %q, want none; previewed key state %s, want revoked; stored key state %s, want unchanged",
				cascade, got, want, blast.Refusal, key.State, w.key(secret.ID()).State)
		}
	}

	byNode, err := w.blastRadius("web-1")
	must.Do(t, err)
	if got, want := blastText(byNode),
		"nodes [web-1 revoked] keys 2 sessions 2 lost [billing/us-east]"; got != want {
		t.Errorf("preview of revoking the node = %s, want %s", got, want)
	}

	// A revocation that would be refused shows the refusal together with its full blast radius.
	_, blast, err := w.Provision.PreviewKeyRevocation(t.Context(), "admin/ana",
		&iapmeshv1.RevokeKeyRequest{Key: w.boot.ID(), Cascade: iapmeshv1.Cascade_CASCADE_KILL})
	must.Do(t, err)
	if got := blastText(blast); !strings.Contains(blast.Refusal, "is the leader") ||
		!strings.Contains(got, "founder revoked") || !strings.Contains(got, "billing/eu-west") {
		t.Errorf("preview of killing the bootstrap key: refusal %q, blast radius %s; want a refusal about the leader, and founder and billing/eu-west affected",
			blast.Refusal, got)
	}

	_, _, err = w.Provision.PreviewKeyRevocation(t.Context(), "admin/ana",
		&iapmeshv1.RevokeKeyRequest{Key: "none", Cascade: iapmeshv1.Cascade_CASCADE_KILL})
	wantKind(t, "an unknown key", err, fault.NotFound, "")
	if byNode, err = w.blastRadius("founder"); err != nil ||
		!strings.Contains(byNode.Refusal, "leads") {
		t.Errorf("preview of revoking the leader = %v, %v; want a refusal because it leads", byNode, err)
	}

	// The blast radius of a real revocation is computed from a snapshot that was taken before it.
	survey, err := w.Provision.Snapshot()
	must.Do(t, err)
	_, affected, _, err := w.Provision.RevokeKey(t.Context(), "admin/ana",
		&iapmeshv1.RevokeKeyRequest{Key: secret.ID(), Cascade: iapmeshv1.Cascade_CASCADE_KILL})
	must.Do(t, err)
	w.reportsSessions(w.firstNode)
	if got, want := blastText(survey.Blast(affected)),
		"nodes [web-1 revoked] keys 2 sessions 2 lost [billing/us-east]"; got != want {
		t.Errorf("blast radius of the real revocation = %s, want %s", got, want)
	}
}

func blastText(b *iapmeshv1.BlastRadius) string {
	var nodes, lost []string
	for _, n := range b.Nodes {
		nodes = append(nodes, n.Node.Name+" "+
			strings.ToLower(strings.TrimPrefix(n.Node.State.String(), "NODE_STATE_")))
	}
	for _, r := range b.Routes {
		lost = append(lost, r.Route+"/"+r.Region)
	}
	return fmt.Sprintf("nodes %v keys %d sessions %s lost %v", nodes, len(b.SigningKeys), countText(b.Sessions),
		lost)
}

const lineageYAML = `
kind: Settings
name: mesh
issuer: https://auth.example.com
sign_in_host: auth.example.com
---
kind: IdentityProvider
name: okta
oidc: {issuer: https://example.okta.com, client_id: iapmesh}
---
kind: Route
name: billing
hosts: [billing.example.com]
upstreams: [{url: http://10.0.0.5:8080}]
identity_providers: [okta]
allow: [{groups: [okta/finance]}]
`

// The preview of a cascade that would lose the quorum shows both the refusal and the full blast radius.
func TestRevocationPreviewReportsQuorumLoss(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	voters := &fakeVoters{members: map[string]rollout.Voter{w.firstNode.id(): {ID: w.firstNode.id(),
		Voter: true}}}
	w.configure(func(c *control.Config) { c.Voters = voters })
	w.start()

	secret := w.issue(
		func(r *iapmeshv1.IssueKeyRequest) { r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL} })
	for _, name := range []string{"control-2", "control-3"} {
		j := w.joined(secret, name, "us-east", iapmeshv1.Role_ROLE_CONTROL)
		// Wait until the leader's view has the node; otherwise the leader would remove the voter again.
		waittest.Eventually(w.t, "the node is a Raft member", func() bool { member, _ := voters.votes(j); return member })
		must.Do(t, voters.AddVoter(t.Context(), j.id(), ""))
	}

	_, blast, err := w.Provision.PreviewKeyRevocation(t.Context(), "admin/ana",
		&iapmeshv1.RevokeKeyRequest{Key: secret.ID(), Cascade: iapmeshv1.Cascade_CASCADE_KILL})
	must.Do(t, err)
	if !strings.Contains(blast.Refusal, "remove 2 of 3 control nodes and leave 1 live, but quorum requires 2") ||
		len(blast.Nodes) != 2 {
		t.Errorf("preview of revoking two of three control nodes: refusal %q, blast radius %s; want a quorum refusal and two nodes",
			blast.Refusal, blastText(blast))
	}

	w.allNodesReport()
	one, err := w.blastRadius("control-2")
	must.Do(t, err)
	if one.Refusal != "" || len(one.Nodes) != 1 {
		t.Errorf("preview of revoking one of three control nodes: refusal %q, blast radius %s; want no refusal and one node",
			one.Refusal, blastText(one))
	}
}

// descendants returns the lineage of a key.
func (w *fixture) descendants(key string) (*iapmeshv1.Lineage, error) {
	resp, err := w.Provision.GetLineage(w.t.Context(), &iapmeshv1.GetLineageRequest{Key: key})
	return resp.GetLineage(), err
}

// blastRadius previews the revocation of a node.
func (w *fixture) blastRadius(node string) (*iapmeshv1.BlastRadius, error) {
	resp, err := w.Provision.PreviewNodeRevocation(w.t.Context(),
		&iapmeshv1.PreviewNodeRevocationRequest{Node: node})
	return resp.GetBlast(), err
}
