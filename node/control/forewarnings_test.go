package control_test

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// warningsOfKind returns the texts of a view's warnings of one kind.
func (w *fixture) warningsOfKind(v *state.View, kind iapmeshv1.WarningKind) (texts string) {
	for _, warning := range w.Warnings(w.t.Context(), v) {
		if warning.Kind == kind {
			texts += warning.Text + "\n"
		}
	}
	return texts
}

func (w *fixture) awaitWarningOfKind(kind iapmeshv1.WarningKind, want string) {
	w.t.Helper()
	waittest.Eventually(w.t, kind.String()+" says: "+want, func() bool {
		got := w.warningsOfKind(w.view(), kind)
		return strings.Contains(got, want) && (got == "") == (want == "")
	})
}

func TestStatusWarnsBeforeKeyOrOwnerProfileExpires(t *testing.T) {
	t.Parallel()
	const joinKey, owner = iapmeshv1.WarningKind_WARNING_KIND_JOIN_KEY, iapmeshv1.WarningKind_WARNING_KIND_OWNER_PROFILE
	w := start(t)
	key := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Ttl, r.MaxUses = durationpb.New(4*time.Hour), proto.Uint32(0) })
	w.joined(key, "px-1", "eu-west")
	w.awaitWarningOfKind(joinKey, "")

	w.clock.advance(3*time.Hour + time.Minute)
	w.awaitWarningOfKind(joinKey, "expires at")
	w.clock.advance(2 * time.Hour)
	w.awaitWarningOfKind(joinKey, "expired at")

	_, _, _, err := w.Provision.RotateKey(t.Context(), "admin/ana",
		&iapmeshv1.RotateKeyRequest{Key: key.ID(), SuccessorPublicKey: public(newKey(t))})
	must.Do(t, err)
	w.awaitWarningOfKind(joinKey, "")

	withOwner := func(left time.Duration) *state.View {
		v := *w.view()
		contents := v.Keyring.Contents
		contents.Admins = map[string]*keyring.Admin{"u": {Name: "ana", Role: keyring.Owner, ExpiresAt: w.Now().Add(left)}}
		v.Keyring = keyring.NewSnapshot(revision.Revision{}, contents)
		return &v
	}
	ending, renewed := w.warningsOfKind(withOwner(time.Hour), owner), w.warningsOfKind(withOwner(keyring.AdminLife), owner)
	if !strings.Contains(ending, "the profile of owner ana expires at") || renewed != "" {
		t.Errorf("warnings for an expiring owner profile = %q and for a renewed one = %q, want an expiry warning and none",
			ending, renewed)
	}
}

func TestSilentNodeWarningCountsDownToRemoval(t *testing.T) {
	t.Parallel()
	const silent, day = iapmeshv1.WarningKind_WARNING_KIND_NODE_SILENT, 24 * time.Hour
	w := start(t)
	away := w.joined(w.issue(nil), "plant-1", "plant")
	w.awaitWarningOfKind(silent, "")

	w.clock.advance(keyring.ExpireAfter)
	w.awaitWarningOfKind(silent, "node plant-1 in plant is not reporting")
	w.clock.advance(2*day + day/2)
	w.awaitWarningOfKind(silent, "node plant-1 in plant is not reporting and will be considered gone in 3 days")

	must.Do(t, errOf2(w.Provision.Renew(t.Context(), away.id(), away.body.Csr)))
	waittest.Eventually(w.t, "the warning about plant-1 is gone", func() bool {
		return !strings.Contains(w.warningsOfKind(w.view(), silent), "plant-1")
	})
}

func TestGossipFailureWarnsOnlyIfNodesShouldReachEachOther(t *testing.T) {
	t.Parallel()
	const gossip = iapmeshv1.WarningKind_WARNING_KIND_GOSSIP
	type change func(a, b *keyring.Node, ofA, ofB *iapmeshv1.NodeReport)
	control := []keyring.Role{keyring.RoleControl}
	w := start(t)

	for name, tc := range map[string]struct {
		change change
		silent bool // node b sends no reports
		want   string
	}{
		"a closed port": {want: "in region eu, gossip from a does not reach b"},
		"b is down":     {silent: true},
		"only for a moment": {change: func(_, _ *keyring.Node, ofA, _ *iapmeshv1.NodeReport) {
			ofA.Warnings[0].Since = state.Stamp(w.Now().Add(time.Hour))
		}},
		"b has just started": {change: func(_, _ *keyring.Node, _, ofB *iapmeshv1.NodeReport) {
			ofB.StartedAt = state.Stamp(w.Now().Add(time.Hour))
		}},
		"b has no gossip": {want: "gossip is disabled on b",
			change: func(_, b *keyring.Node, _, _ *iapmeshv1.NodeReport) { b.Addresses.Gossip = "" }},
		"b dials out": {change: func(_, b *keyring.Node, _, _ *iapmeshv1.NodeReport) {
			b.Addresses = keyring.Addresses{DialOut: true}
		}},
		"b is private":       {change: func(_, b *keyring.Node, _, _ *iapmeshv1.NodeReport) { b.Private = true }},
		"proxies of regions": {change: func(_, b *keyring.Node, _, _ *iapmeshv1.NodeReport) { b.Region = "us" }},
		"control nodes of regions": {want: "between regions, gossip from a does not reach b",
			change: func(a, b *keyring.Node, _, _ *iapmeshv1.NodeReport) {
				b.Region, a.Roles, b.Roles = "us", control, control
			}},
	} {
		node := func(short string) *keyring.Node {
			return &keyring.Node{ID: name + short, Name: short, Region: "eu", State: keyring.NodeActive,
				Addresses: keyring.Addresses{Gossip: short + ":7946"}}
		}
		a, b := node("a"), node("b")
		ofA := &iapmeshv1.NodeReport{Warnings: []*iapmeshv1.Warning{{Kind: gossip, Subject: b.ID, Since: state.Stamp(w.Now())}}}
		ofB := &iapmeshv1.NodeReport{}
		if tc.change != nil {
			tc.change(a, b, ofA, ofB)
		}

		v := *w.view()
		v.Keyring = keyring.NewSnapshot(v.Revision, keyring.Contents{Nodes: map[string]*keyring.Node{a.ID: a, b.ID: b}})
		report := func() string {
			w.clock.advance(5 * time.Second)
			w.Reports.Set(a.ID, proto.CloneOf(ofA))
			if !tc.silent {
				w.Reports.Set(b.ID, proto.CloneOf(ofB))
			}
			return w.warningsOfKind(&v, gossip)
		}

		for range 5 {
			report()
		}
		waittest.Eventually(w.t, name, func() bool {
			got := report()
			return strings.Contains(got, tc.want) && (got == "") == (tc.want == "")
		})
	}
}

func TestConfigReviewReturnsSameWarningsAsApply(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.KnownUsers = func(context.Context) ([]identity.Identity, error) {
		return []identity.Identity{{Subject: "okta/1", Groups: []string{"okta/finance"}}}, nil
	}

	applied, err := w.Apply(t.Context(), "admin/ana", apply(t, provider+`
---
{kind: Route, name: shut, hosts: [a.example.com], answer: {status: 200}, allow: [{groups: [okta/finance]}]}
---
{kind: Route, name: typo, hosts: [b.example.com], answer: {status: 200}, identity_providers: [okta],
 allow: [{groups: [okta/finanse]}]}`))
	must.Do(t, err)
	waittest.Eventually(w.t, "the routes are in force", func() bool { return w.view().Config.Route("typo") != nil })

	findings, unchecked := w.Review(t.Context(), w.view())
	again := finding.Texts(findings)
	if diff := cmp.Diff(applied.Warnings, again); diff != "" || len(unchecked) > 0 {
		t.Errorf("Review left %q unchecked, want nothing; warnings mismatch (-apply +review):\n%s", unchecked, diff)
	}

	for _, want := range []string{"has no identity_providers", `did you mean "okta/finance"`, "there is no secret"} {
		if !slices.ContainsFunc(again, func(text string) bool { return strings.Contains(text, want) }) {
			t.Errorf("no warning contains %q; Review returned %q", want, again)
		}
	}
}
