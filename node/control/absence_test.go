package control_test

import (
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const aDay = 24 * time.Hour

func allowLongAbsence(r *iapmeshv1.IssueKeyRequest) {
	r.Private, r.Grants, r.Regions, r.RouteSelector = true, nil, []string{"plant"}, "plant-*"
	r.LeaveAfter = durationpb.New(100 * aDay)
}

// joinPrivateProxy joins a private proxy of the current release, without confirming the join.
func (w *fixture) joinPrivateProxy(key keyring.ProvisioningSecret, name string) *joiner {
	w.t.Helper()
	j := newJoiner(w.t, key, name, "plant")
	j.body.Features = feature.Union(feature.All().Names(), []string{"selectors"}) // see nextRelease
	must.Do(w.t, errOf2(w.Provision.Join(w.t.Context(), j.attempt())))
	return j
}

// absentSites joins private proxies and advances the clock by a day without their reports, so that they
// expire.
func (w *fixture) absentSites(names ...string) (sites []*joiner) {
	w.t.Helper()
	key := w.issue(allowLongAbsence)
	for _, name := range names {
		j := w.joinPrivateProxy(key, name)
		must.Do(w.t, errOf2(w.Provision.Confirm(w.t.Context(), j.id())))
		sites = append(sites, j)
	}

	w.pass(aDay, sites...)
	waittest.Eventually(w.t, "the private proxies have expired", func() bool {
		return !slices.ContainsFunc(sites, func(j *joiner) bool { return w.node(j).State != keyring.NodeExpired })
	})
	return sites
}

func TestOnlyTrustedProxiesCanRenewAfter90DaysOffline(t *testing.T) {
	t.Parallel()
	const returned = iapmeshv1.WarningKind_WARNING_KIND_RETURNED_NODES
	w := start(t)
	w.runs(w.firstNode, feature.All().Names())
	ctx := txn.WithCaller(t.Context(), "admin/ana")
	sites := w.absentSites("expired", "early", "deleted", "revoked", "quarantined", "leaves")
	renew := func(j *joiner) error { return errOf2(w.Provision.Renew(ctx, j.id(), j.body.Csr)) }

	unconfirmed := w.joinPrivateProxy(sites[0].secret, "enrolled")
	must.Do(t, errOf2(w.Provision.RemoveNode(ctx, &iapmeshv1.RemoveNodeRequest{Node: "deleted"})))
	_, _, err := w.Provision.Revoke(ctx, "admin/ana",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: "revoked"})
	must.Do(t, err)
	must.Do(t, errOf2(w.Provision.QuarantineNode(ctx, &iapmeshv1.QuarantineNodeRequest{Node: "quarantined"})))
	must.Do(t, errOf2(w.Provision.Leave(ctx, sites[5].id())))
	all := append(slices.Clone(sites), unconfirmed)

	w.pass(5*aDay, all...)
	must.Do(t, renew(sites[1]))
	w.awaitWarningOfKind(returned, "")

	w.pass(84*aDay, slices.Delete(slices.Clone(all), 1, 2)...)
	must.Do(t, renew(sites[1]))
	w.settled()
	for _, tc := range []struct {
		site    *joiner
		state   keyring.NodeState
		returns bool
	}{
		{sites[0], keyring.NodeExpired, true},
		{sites[1], keyring.NodeActive, true},
		{sites[2], keyring.NodeLeft, false},
		{sites[3], keyring.NodeRevoked, false},
		{sites[4], keyring.NodeQuarantined, false},
		{sites[5], keyring.NodeLeft, false},
		{unconfirmed, keyring.NodeLeft, false},
	} {
		before := w.view().Keyring.Node(tc.site.id())
		err := renew(tc.site)
		w.settled()
		if now := w.view().Keyring.Node(before.ID); before.State != tc.state || (err == nil) != tc.returns ||
			now.Trusted() != tc.returns || now.LeftByRule() {
			t.Errorf("node %s was %s and is %s after Renew returned error %v; want it to have been %v and to return = %v",
				before.Name, before.State, now.State, err, tc.state, tc.returns)
		}
	}

	w.awaitWarningOfKind(returned, "expired returned after more than seven days")
	waittest.Eventually(w.t, "the audit log records the late return", func() bool {
		return slices.ContainsFunc(w.auditLog.with(audit.KindAdmin, "reason", keyring.ReasonReturnedLate),
			func(r *audit.Record) bool { return r.Detail["name"] == "expired" && r.Detail["away"] == "2160h0m0s" })
	})

	w.pass(3 * aDay)
	w.awaitWarningOfKind(returned, "")
}

func TestOfflineProxyRemovalDeadlineSurvivesLeaderChange(t *testing.T) {
	t.Parallel()
	const silent = iapmeshv1.WarningKind_WARNING_KIND_NODE_SILENT
	w := newFixture(t)
	stop := w.lead(w.Controller)
	w.runs(w.firstNode, feature.All().Names())
	site := w.absentSites("plant-1")[0]

	nextLeader := func() {
		stop()
		w.configure(func(*control.Config) {})
		stop = w.lead(w.Controller)
		w.awaitLeadership(w.Controller)
		w.allNodesReport(site)
	}

	w.pass(89*aDay-time.Hour, site)
	nextLeader()
	w.awaitWarningOfKind(silent, "node plant-1 in plant is not reporting and will be considered gone in 10 days")
	w.pass(10*aDay+time.Hour-time.Minute, site)
	w.wantStillTrusted("a minute before", site)

	nextLeader()
	w.awaitWarningOfKind(silent, "will be considered gone in 60 minutes")
	w.pass(time.Hour-time.Second, site)
	w.wantStillTrusted("before the new leader has listened for an hour", site)

	w.pass(time.Second, site)
	waittest.Eventually(w.t, "the absent proxy has left the mesh", func() bool { return w.node(site).State == keyring.NodeLeft })
	wantKind(t, "a return", errOf2(w.Provision.Renew(t.Context(), site.id(), site.body.Csr)), fault.Denied, "left")
	if w.node(site).LeftByRule() {
		t.Error("the proxy is marked as LeftByRule and would rejoin automatically, want it not to")
	}
}

func TestRolloutAndKeyCleanupDoNotWaitForOfflineNode(t *testing.T) {
	t.Parallel()
	w := startNext(t)
	site := w.absentSites("plant-1")[0]

	_, err := w.Apply(t.Context(), "admin/ana", apply(t, zones("a"))) // the absent proxy lacks the feature that this change uses
	must.Do(t, err)
	at := w.view().Revision
	w.allNodesReport(site)
	if r := w.Rollout(at); !r.AllNodes || r.InForce != 1 {
		t.Errorf("rollout = %v, want it complete and in force on 1 node, without the absent proxy", r)
	}

	waittest.Eventually(w.t, "the absent proxy has no active session key", func() bool { return w.view().Keyring.ActiveSessionKey(site.id()) == nil })
	waittest.Eventually(w.t, "the absent proxy's session keys are deleted", func() bool {
		w.pass(3*time.Hour, site)
		return len(w.view().Keyring.SigningKeysOf(site.id())) == 0
	})
	w.wantStillTrusted("meanwhile", site)

	must.Do(t, errOf2(w.Provision.Renew(t.Context(), site.id(), site.body.Csr)))
	waittest.Eventually(w.t, "the returned proxy is quarantined for lacking a feature", func() bool {
		w.clock.advance(time.Second)
		w.allNodesReport()
		return w.node(site).State == keyring.NodeQuarantined
	})
}

func TestReportsWithoutCertificateRenewalDoNotDelayNodeRemoval(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.runs(w.firstNode, feature.All().Names())
	site := w.absentSites("plant-1")[0]

	w.pass(99*aDay - time.Minute) // the proxy keeps reporting, but never renews its certificate
	w.wantStillTrusted("a minute before", site)
	w.pass(time.Minute)
	w.settled()
	if n := w.node(site); n.State != keyring.NodeLeft {
		t.Errorf("node state = %s, want left", n.State)
	}
}

func TestOfflineProxyStaysExpiredAfterQuarantineReleaseOrRestore(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.runs(w.firstNode, feature.All().Names())
	ctx := txn.WithCaller(t.Context(), "admin/ana")
	sites := w.absentSites("off", "back")
	off, back := sites[0], sites[1]
	renew := func(j *joiner) error { return errOf2(w.Provision.Renew(ctx, j.id(), j.body.Csr)) }
	wantStates := func(when string, ofOff, ofBack keyring.NodeState) {
		t.Helper()
		w.settled()
		if a, b := w.node(off).State, w.node(back).State; a != ofOff || b != ofBack {
			t.Fatalf("%s: node states = %s and %s, want %v and %v", when, a, b, ofOff, ofBack)
		}
	}

	w.pass(10*aDay, sites...)
	must.Do(t, renew(back))
	for _, j := range sites {
		must.Do(t, errOf2(w.Provision.QuarantineNode(ctx, &iapmeshv1.QuarantineNodeRequest{Node: j.id()})))
		waittest.Eventually(w.t, "the node is released from quarantine", func() bool {
			resp, err := w.Provision.ReleaseNode(ctx, &iapmeshv1.ReleaseNodeRequest{Node: j.id()})
			if j == off && resp.GetNode().GetState() == iapmeshv1.NodeState_NODE_STATE_ACTIVE {
				t.Error("the absent node is active after its release, want expired; a new leader would leave it active for a day")
			}
			return err == nil
		})
	}
	wantStates("after a release", keyring.NodeExpired, keyring.NodeActive)

	_, _, err := w.Restores.Restore(ctx, "admin/ana", w.signed(w.saved()))
	must.Do(t, err)
	wantKind(t, "a return before the restore is confirmed", renew(off), fault.Denied, "quarantined")
	w.confirm()
	wantStates("after a restore", keyring.NodeExpired, keyring.NodeActive)

	w.revokeKey(off.secret.ID(), iapmeshv1.Cascade_CASCADE_QUARANTINE)
	wantStates("after the revocation of their key", keyring.NodeQuarantined, keyring.NodeQuarantined)
}
