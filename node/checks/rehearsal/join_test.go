package rehearsal_test

import (
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/checks/rehearsal"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// deployment describes a proxy that is bound to the provisioning key "own", and whose key file holds a
// different key.
type deployment struct {
	key, own *keyring.Key
	node     *keyring.Node
	file     string
	inline   bool
}

func TestJoinPlanChecksKeyAgainstReplicatedState(t *testing.T) {
	t.Parallel()
	now := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	secret := must.Get(keyring.GenerateKey([32]byte{1}, nil))
	foreign := must.Get(keyring.GenerateKey([32]byte{2}, nil))

	rotated := func(ago time.Duration) func(*deployment) {
		return func(d *deployment) {
			d.key.State, d.key.Successor = keyring.KeyRetiring, d.own.ID
			d.own.CreatedAt, d.key.GraceUntil = now.Add(-ago), now.Add(time.Hour-ago)
		}
	}
	bootstrap := func(s keyring.KeyState) func(*deployment) {
		return func(d *deployment) { d.key.State, d.key.MaxUses = s, keyring.BootstrapUses }
	}
	nearlyExpired := func(d *deployment) { d.key.ExpiresAt = now.Add(day) }
	revoked := func(d *deployment) { d.key.State = keyring.KeyRevoked }
	inline := func(changes ...func(*deployment)) func(*deployment) {
		return func(d *deployment) {
			d.inline, d.key.Token, d.own.Token = true, &keyring.TokenRule{}, &keyring.TokenRule{}
			for _, change := range changes {
				change(d)
			}
		}
	}

	for name, tc := range map[string]struct {
		change func(*deployment)
		want   string
		dryRun bool
	}{
		"a valid key":   {change: func(*deployment) {}, dryRun: true},
		"an absent key": {change: func(d *deployment) { d.file, d.key.State = "", keyring.KeyRevoked }},
		"a full max_active": {dryRun: true, change: func(d *deployment) {
			d.key.MaxActive, d.node.BoundKey = 1, d.key.ID
		}},

		"an expired bootstrap key": {change: bootstrap(keyring.KeyExpired)},
		"a rotated bootstrap key":  {change: bootstrap(keyring.KeyRetired)},
		"a revoked bootstrap key":  {change: bootstrap(keyring.KeyRevoked)},
		"a used-up bootstrap key":  {change: bootstrap(keyring.KeyExhausted)},

		"revoked":   {change: func(d *deployment) { d.key.State = keyring.KeyRevoked }, want: "revoked at"},
		"suspended": {change: func(d *deployment) { d.key.State = keyring.KeySuspended }, want: "suspended"},
		"expired":   {change: func(d *deployment) { d.key.ExpiresAt = now.Add(-day) }, want: "expired at"},
		"used up, with --leave-after": {want: "all its uses are taken", change: func(d *deployment) {
			d.key.MaxUses, d.key.Uses, d.key.LeaveAfter = 2, 2, time.Hour
		}},
		"for another region": {change: func(d *deployment) { d.key.Regions = []string{"us"} }, want: "regions"},

		"just rotated":      {change: rotated(time.Minute), dryRun: true},
		"late in the grace": {change: rotated(40 * time.Minute), want: "stops admitting nodes", dryRun: true},
		"after the grace":   {change: rotated(2 * time.Hour), want: "its grace ended"},
		"just stored by rotation": {change: func(d *deployment) {
			d.key.State, d.key.ProposedBy = keyring.KeyPending, "n"
		}},

		"reissued and nearly expired": {change: nearlyExpired, want: "stops admitting nodes", dryRun: true},
		"nearly expired, which the leader reports": {dryRun: true, change: func(d *deployment) {
			nearlyExpired(d)
			d.node.BoundKey = d.key.ID
		}},
		"nearly expired, with a schedule": {dryRun: true, change: func(d *deployment) {
			nearlyExpired(d)
			d.key.RotateEvery = 10 * day
		}},

		"in node.yaml":                      {change: inline(), dryRun: true},
		"in node.yaml, late in the grace":   {change: inline(rotated(40 * time.Minute))},
		"in node.yaml, after a rotation":    {change: inline(rotated(2 * time.Hour))},
		"in node.yaml, revoked and renewed": {change: inline(revoked)},
		"in node.yaml, revoked, and the other key is for another region": {want: "revoked at",
			change: inline(revoked, func(d *deployment) { d.own.Regions = []string{"us"} })},
		"in node.yaml, revoked, and the other key is secret": {want: "revoked at",
			change: inline(revoked, func(d *deployment) { d.own.Token = nil })},

		"of another mesh": {change: func(d *deployment) { d.file = foreign.String() }, want: "does not know"},
		"truncated":       {change: func(d *deployment) { d.file = d.file[:60] }, want: "not a complete"},
		"of another mesh, on a node that joined with a one-off key": {change: func(d *deployment) {
			d.file, d.own.MaxUses = foreign.String(), 1
		}},
	} {
		newKey := func(id string) *keyring.Key {
			return &keyring.Key{ID: id, Name: "fleet", State: keyring.KeyActive, NotBefore: now.Add(-10 * day),
				ExpiresAt: now.Add(20 * day), Grants: []keyring.Role{keyring.RoleProxy}}
		}
		d := &deployment{key: newKey(secret.ID()), own: newKey("own"), file: secret.String(),
			node: &keyring.Node{ID: "n", State: keyring.NodeActive, BoundKey: "own"}}
		tc.change(d)

		view := &state.View{Keyring: keyring.NewSnapshot(revision.Revision{}, keyring.Contents{
			Keys:  map[string]*keyring.Key{d.key.ID: d.key, d.own.ID: d.own},
			Nodes: map[string]*keyring.Node{d.node.ID: d.node},
		})}
		plan := rehearsal.Join{NodeID: "n", Roles: []keyring.Role{keyring.RoleProxy}, Region: "eu", Key: d.file,
			Inline:  d.inline,
			Request: &enroll.Request{Addresses: []string{"127.0.0.1:1"}},
			View:    func() *state.View { return view }, Now: func() time.Time { return now }}.Plan()

		if (plan.Problem == "") != (tc.want == "") || !strings.Contains(plan.Problem, tc.want) {
			t.Errorf("%s: Problem = %q, want it to contain %q (no problem if that is empty)", name, plan.Problem, tc.want)
		}
		if (plan.Attempt != nil) != tc.dryRun {
			t.Errorf("%s: dry run planned = %v, want %v", name, !tc.dryRun, tc.dryRun)
		}
		if _, leaked := keyring.FindSecret(plan.Problem); leaked {
			t.Errorf("%s: the warning contains the secret key, want it left out", name)
		}
	}
}
