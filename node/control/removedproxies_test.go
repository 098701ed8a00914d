package control_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// witnessReport sends a report in which a node lists the removed proxies that it hears from.
func (w *fixture) witnessReport(witness *joiner, removed *iapmeshv1.RemovedProxies) {
	w.Reports.Set(witness.id(), &iapmeshv1.NodeReport{Features: w.node(witness).Features, RemovedProxies: removed})
}

func (w *fixture) deleteNode(j *joiner) {
	w.t.Helper()
	must.Do(w.t, errOf2(w.Provision.RemoveNode(w.t.Context(), &iapmeshv1.RemoveNodeRequest{Node: j.id()})))
}

// confirmStop sends the status request in which a node says that it has stopped serving.
func (w *fixture) confirmStop(j *joiner) { caller{joiner: j, w: w}.askStatus(true) }

// replaceLeader stops the leader, and starts a leader that knows only the stored state.
func (w *fixture) replaceLeader(stop func()) {
	stop()
	w.configure(func(*control.Config) {})
	w.start()
}

func (w *fixture) wantUnconfirmed(when string, want ...string) {
	w.t.Helper()
	if got := w.unconfirmed(w.view().Revision); !slices.Equal(got, want) {
		w.t.Errorf("%s: unconfirmed = %v, want %v", when, got, want)
	}
}

func TestStopConfirmationSurvivesLeaderChange(t *testing.T) {
	t.Parallel()
	for name, distrust := range map[string]func(*fixture, *joiner){
		"revoked":     (*fixture).revokeNode,
		"quarantined": (*fixture).quarantine,
		"replaced by a restore": func(w *fixture, j *joiner) {
			w.rewrite(j, keyring.NodeLeft, keyring.ReasonLeftBehind)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newFixture(t)
			stop := w.lead(w.Controller)
			exited, silent := w.joined(w.boot, "exited", "eu-west"), w.joined(w.boot, "silent", "eu-west")
			distrust(w, exited)
			distrust(w, silent)
			w.wantUnconfirmed("before any confirmation", "exited", "silent")

			// The node exits on the response, so the leader responds only after the commit or a timeout.
			asked := time.Now()
			w.confirmStop(exited)
			if took := time.Since(asked); !w.node(exited).HasStopped() && took < time.Second {
				t.Errorf("the leader responded after %v, before it committed the confirmation", took)
			}

			waittest.Eventually(w.t, "the confirmation is committed", func() bool { return w.node(exited).HasStopped() })
			w.replaceLeader(stop)
			w.wantUnconfirmed("under the next leader", "silent")

			if features := w.view().FeaturesInUse(); slices.Contains(features, "leave-after") {
				t.Errorf("features in use = %v, want the confirmation to enable none", features)
			}
		})
	}
}

func TestProxyStopConfirmationDoesNotCarryOverToNextQuarantine(t *testing.T) {
	t.Parallel()
	w := start(t)
	proxy := w.joined(w.boot, "proxy", "eu-west")
	stopInQuarantine := func() {
		w.confirmStop(proxy)
		waittest.Eventually(w.t, "the confirmation is committed", func() bool { return w.node(proxy).HasStopped() })
		w.wantUnconfirmed("after the confirmation")
	}

	w.quarantine(proxy)
	stopInQuarantine()
	caller{joiner: proxy, w: w}.askStatus(false)
	w.wantUnconfirmed("after the proxy says that it serves", "proxy")

	w.clock.advance(time.Second)
	waittest.Eventually(w.t, "the node is released", func() bool {
		_, err := w.Provision.ReleaseNode(t.Context(), &iapmeshv1.ReleaseNodeRequest{Node: proxy.id(), Reason: "ok"})
		return err == nil
	})
	w.quarantine(proxy)
	w.wantUnconfirmed("in a second quarantine", "proxy")

	// The usual end of an investigation: the machine is switched off, and then revoked.
	stopInQuarantine()
	w.clock.advance(time.Second)
	w.revokeNode(proxy)
	w.wantUnconfirmed("after the revocation")
}

func TestRestoreClearsStopConfirmationOfQuarantinedProxy(t *testing.T) {
	t.Parallel()
	w := start(t)
	quarantined, revoked := w.joined(w.boot, "quarantined", "eu-west"), w.joined(w.boot, "revoked", "eu-west")
	w.quarantine(quarantined)
	w.revokeNode(revoked)
	for _, j := range []*joiner{quarantined, revoked} {
		w.confirmStop(j)
		waittest.Eventually(w.t, "the confirmation is committed", func() bool { return w.node(j).HasStopped() })
	}

	w.mustRestore(w.signed(w.saved()))
	if q, r := w.node(quarantined).HasStopped(), w.node(revoked).HasStopped(); q || !r {
		t.Errorf("stopped: quarantined proxy = %t, revoked proxy = %t, want false and true", q, r)
	}
}

func TestOnlyControlNodesRelayStopConfirmations(t *testing.T) {
	t.Parallel()
	w := start(t)
	proxy, exited := w.joined(w.boot, "proxy", "eu-west"), w.joined(w.boot, "exited", "eu-west")
	w.revokeNode(exited)
	relayed := &iapmeshv1.RemovedProxies{Stopped: []string{exited.id(), proxy.id(), "n-unknown"}}

	w.witnessReport(proxy, relayed)
	must.Do(t, w.RecordStops(t.Context(), w.view()))
	w.wantUnconfirmed("after a proxy's report", "exited")

	w.witnessReport(w.firstNode, relayed)
	waittest.Eventually(w.t, "the confirmation is committed", func() bool { return w.node(exited).HasStopped() })
	if n := w.node(proxy); !n.UnconfirmedUntil.IsZero() {
		t.Errorf("the trusted proxy has unconfirmed_until = %v, want none", n.UnconfirmedUntil)
	}
}

// revokedCopies stores the records of many revoked proxies.
func (w *fixture) revokedCopies(of *joiner, count int) (ids []string) {
	var entries []store.Entry
	for i := range count {
		n := *w.node(of)
		n.ID, n.Name = fmt.Sprintf("n-copy%04d", i), fmt.Sprintf("copy-%04d", i)
		n.State, n.StateSince = keyring.NodeRevoked, w.clock.now()
		ids = append(ids, n.ID)
		entries = append(entries, state.PutNode(&n))
	}

	for batch := range slices.Chunk(entries, txn.BatchSize) {
		w.write(batch...)
	}
	return ids
}

func TestStopConfirmationsOfLargeCascadeShareCommits(t *testing.T) {
	t.Parallel()
	const count = 2000
	w := start(t)
	ids := w.revokedCopies(w.joined(w.boot, "proxy", "eu-west"), count)

	for _, id := range ids {
		w.HearStatus(w.view().Keyring.Nodes[id], true)
	}
	waittest.Eventually(w.t, "all confirmations are committed", func() bool {
		return !slices.ContainsFunc(ids, func(id string) bool { return !w.view().Keyring.Nodes[id].HasStopped() })
	})

	commits := map[store.Revision]bool{}
	for _, id := range ids {
		commits[w.written(state.NodePath(id))] = true
	}
	if len(commits) > count/4 {
		t.Errorf("%d confirmations took %d commits, want them batched", count, len(commits))
	}
}

func TestStatusWarnsWhileOtherNodesSeeRemovedProxyServing(t *testing.T) {
	t.Parallel()
	for problem, remove := range map[string]func(*fixture, *joiner){
		"deleted": (*fixture).deleteNode,
		"revoked": (*fixture).revokeNode,
	} {
		t.Run(problem, func(t *testing.T) {
			t.Parallel()
			w := start(t)
			witness, cut := w.joined(w.boot, "witness", "eu-west"), w.joined(w.boot, "cut", "us-east")
			remove(w, cut)
			w.pass(2 * time.Hour) // longer than a silent revoked proxy stays listed
			w.wantUnconfirmed("while no node hears the proxy")

			w.witnessReport(witness, &iapmeshv1.RemovedProxies{Serving: []string{cut.id(), witness.id(), "n-x"}})
			address := w.node(cut).Addresses.Mesh
			command := "iapmesh revoke node " + cut.id() + " --address " + address
			warnings := w.warningsWithCode(diag.WarnRemovedProxy)
			if len(warnings) != 1 || warnings[0].Command != command ||
				!strings.Contains(warnings[0].Text, "node cut in us-east was "+problem+", but witness still hears") {
				t.Errorf("warnings = %v, want one about the proxy, with the command %q", warnings, command)
			}
			listed := w.Rollout(w.view().Revision).Unconfirmed
			if len(listed) != 1 || listed[0].Problem != problem || listed[0].HeardAt != address ||
				listed[0].StopCommand != command {
				t.Errorf("unconfirmed = %v, want the proxy with its address and command", listed)
			}

			w.clock.advance(keyring.LiveWithin + time.Second)
			w.wantUnconfirmed("after the witness stops reporting")
		})
	}
}

func TestRemovedProxyThatStoppedRaisesNoWarning(t *testing.T) {
	t.Parallel()
	w := start(t)
	witness, gone := w.joined(w.boot, "witness", "eu-west"), w.joined(w.boot, "gone", "eu-west")
	w.pass(time.Minute)
	w.reportsRevision(gone, w.view().Revision)
	w.deleteNode(gone)

	inGossip := &iapmeshv1.RemovedProxies{InGossip: []string{gone.id()}}
	serving := &iapmeshv1.RemovedProxies{Serving: []string{gone.id()}}
	check := func(when string, after time.Duration, report *iapmeshv1.RemovedProxies, want int) {
		t.Helper()
		w.clock.advance(after)
		w.witnessReport(witness, report)
		if got := w.warningsWithCode(diag.WarnRemovedProxy); len(got) != want {
			t.Errorf("%s: warnings = %v, want %d", when, got, want)
		}
	}

	check("before gossip can detect an exit", 10*time.Second, inGossip, 0)
	check("while gossip keeps seeing the proxy", 15*time.Second, inGossip, 1)
	check("after gossip has lost the proxy", 0, nil, 0)

	w.confirmStop(gone)
	check("in gossip after its confirmation", 0, inGossip, 0)
	check("announced before its confirmation", 10*time.Second, serving, 0)
	check("announced long after a confirmation", time.Minute, serving, 1)
}

func TestRemovedProxyWarningSuggestsShellSafeRevokeCommand(t *testing.T) {
	t.Parallel()
	w := start(t)
	witness, cut := w.joined(w.boot, "witness", "eu-west"), w.joined(w.boot, "cut", "us-east")
	w.deleteNode(cut)
	proxy, stop := []keyring.Role{keyring.RoleProxy}, "iapmesh revoke node "+cut.id()

	for _, tc := range []struct {
		roles         []keyring.Role
		address, want string
	}{
		{proxy, "[2001:db8::1]:7443", stop + " --address '[2001:db8::1]:7443'"},
		{proxy, "$(reboot):7443", stop + " --address HOST:PORT"},
		{[]keyring.Role{keyring.RoleControl, keyring.RoleProxy}, "cut:7443",
			"iapmesh revoke user ACCOUNT --block --address cut:7443"},
	} {
		n := *w.node(cut)
		n.Roles, n.Addresses.Mesh = tc.roles, tc.address
		w.write(state.PutNode(&n))
		w.witnessReport(witness, &iapmeshv1.RemovedProxies{Serving: []string{n.ID}})

		if got := w.warningsWithCode(diag.WarnRemovedProxy); len(got) != 1 || got[0].Command != tc.want {
			t.Errorf("warnings = %v, want the command %q", got, tc.want)
		}
	}
}

func TestRunningProxiesAreListedFirstAfterLargeCascade(t *testing.T) {
	t.Parallel()
	w := start(t)
	witness := w.joined(w.boot, "witness", "eu-west")
	running := w.revokedCopies(witness, 100)[70:]
	w.witnessReport(witness, &iapmeshv1.RemovedProxies{Serving: running})

	if first := w.Rollout(w.view().Revision).Unconfirmed[0]; first.NodeId != running[0] {
		t.Errorf("first unconfirmed node = %v, want the running proxy %s", first, running[0])
	}

	status, err := w.StatusFor(t.Context(), &iapmeshv1.GetStatusRequest{Summary: true})
	must.Do(t, err)
	commands, others := 0, 0
	for _, warning := range status.Warnings {
		if warning.Code == diag.WarnRemovedProxy {
			commands += strings.Count(warning.Command, "--address")
			others += int(warning.Count)
		}
	}
	if commands != 20 || others != 10 {
		t.Errorf("the status has %d commands and counts %d more proxies, want 20 and 10", commands, others)
	}
}
