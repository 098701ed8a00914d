package repocheck_test

import (
	"io/fs"
	"strings"
	"testing"
)

// frozenPhrases are parts of messages that other releases or scripts match, with the file that produces each.
var frozenPhrases = []struct{ file, phrase, use string }{
	{"cluster/enroll/server.go", "join: ", "joining nodes and CLI hints, as a prefix"},
	{"cmd/iapmesh/internal/admincmd/deletenodes.go", "is not removed", "scripts, as a result of delete node"},
	{"cmd/iapmesh/internal/admincmd/key.go", "leave-after", "the aws module looks for this flag in the help"},
	{"cmd/iapmesh/internal/auditcmd/loss.go", ": iapmesh accept-loss ",
		"scripts that follow the lost aggregator runbook"},
	{"cmd/iapmesh/internal/cli/restorestatus.go", "confirm --list %s",
		"scripts that follow the restore runbook"},
	{"cmd/iapmesh/internal/hostcmd/check.go", "warning: %s: not checked",
		"the hosts module's node.sh filters this warning"},
	{"internal/health/checks.go", "sign in once with a browser", "control nodes, to complete provider checks"},
	{"internal/health/many.go", "many nodes", "console"},
	{"internal/health/many.go", "many regions", "console"},
	{"internal/health/upstreams.go", "it is misconfigured: ", "leader, as a prefix of reported errors"},
	{"internal/health/upstreams.go", "the mesh cannot log in: ", "leader, as a prefix of reported errors"},
	{"internal/health/warnings.go", "shut down", "CLI, as a node problem"},
	{"internal/keyname/reasons.go", "held back when a restoration was confirmed", "stored reason that nodes compare"},
	{"internal/confighistory/confighistory.go", "undo %s: ", "stored reason that the CLI and console parse"},
	{"internal/keyname/reasons.go", "rotated to ", "stored reason that nodes compare"},
	{"internal/token/jointoken/jointoken.go", "set join.token", "setup's hint for a refused join"},
	{"keyring/admin.go", "recovered on control node ", "stored reason that nodes parse"},
	{"keyring/admit.go", "all its uses are taken", "audit reason of a refused join"},
	{"keyring/admit.go", "max_active: %d nodes of %d are active", "audit reason of a refused join"},
	{"keyring/admit.go", "no node can join with it", "audit reason of a refused join"},
	{"keyring/admit.go", "rotated: its grace ended at", "audit reason of a refused join"},
	{"keyring/admit.go", "source_cidrs: %s is in none of", "audit reason of a refused join"},
	{"keyring/approve.go", "awaits the approval of another administrator", "a joining node's hint"},
	{"keyring/names.go", "%s: at least one", "issue key detects an older leader"},
	{"keyring/names.go", "%s: it has %d", "issue key detects an older leader"},
	{"keyring/reauthentication.go", "lifted: older sessions and tokens stay ended",
		"stored reason that nodes compare"},
	{"keyring/restoration.go", "held back when the restoration under epoch %d was confirmed",
		"stored reason that nodes compare"},
	{"keyring/restoration.go", "not in the snapshot that was restored under epoch %d",
		"stored reason that nodes compare"},
	{"keyring/restoration.go", "restored under epoch %d: an administrator must confirm it",
		"stored reason that nodes compare"},
	{"node/access/access.go", "after a new sign-in", "released CLIs, to count a user's routes"},
	{"node/access/access.go", "there is no route", "released CLIs, in access"},
	{"node/control/provision/signouts.go", "signed out, without the session's token",
		"later leaders, in stored revocations"},
	{"node/control/restore/disabledkeys.go", "suspended again by a restore: ", "stored reason that nodes compare"},
	{"node/control/rollout/reported.go", "iapmesh doctor", "CLI doctor"},
	{"node/internal/proxying/gate/rate.go", "over the route's rate limit", "aggregators, for --rate-limited"},
	{"node/control/rollout/upstreams.go", "does not answer", "CLI doctor, to keep outage warnings"},
	{"node/control/rollout/upstreams.go", "upstream %s of route %s", "CLI doctor, to drop duplicates"},
	{"node/control/txn/leader.go", "knows of no leader", "the CLI, to choose its advice"},
	{"node/internal/checks/doctor/ports.go", " accepts connections from its own machine",
		"control nodes, to merge port checks"},
	{"node/internal/checks/doctor/ports.go", "port for users of node ", "control nodes, to merge port checks"},
	{"node/internal/checks/doctor/upstreams.go", " of route ", "CLI doctor, to drop duplicates"},
	{"node/internal/proxying/gate/connections.go", "ended by ", "explain, as prefix of an audit reason"},
	{"node/internal/proxying/gate/decide.go", "stale: ", "explain, as prefix of an audit reason"},
	{"node/internal/proxying/gate/gate.go", "the session is of identity provider",
		"explain, as prefix of an audit reason"},
	{"node/internal/proxying/gate/idle.go", "ended by the idle timeout",
		"explain, the CLI and the console, as prefix of an audit reason"},
	{"node/internal/leader/grants/answer.go", "a request can be approved, refused or withdrawn",
		"proxies, to detect an older leader"},
	{"node/internal/leader/grants/leader.go", "iapmesh get memberships ",
		"consoles, as prefix of a warning's command"},
	{"node/internal/fleet/report/reasons.go", "the mesh has no record of this node, after a restore or lost commits",
		"nodes, as a status reason"},
	{"node/internal/fleet/report/reasons.go", "the mesh was restored after this node's view",
		"nodes, as a status reason"},
	{"node/login/record.go", "an administrator has blocked", "explain, as prefix of an audit reason"},
	{"node/preflight.go", "set join.token", "CLI setup --join"},
	{"node/internal/proxying/gate/gate.go", "sent by a page of another origin", "explain, as prefix of an audit reason"},
	{"node/proxy/answer.go", "There is no application at this address",
		"explain, as prefix of an audit reason"},
	{"node/proxy/logins.go", "upstream %s of route %s",
		"doctor in released CLIs, to merge a warning with a check"},
	{"node/resource/decide.go", "refused: ", "explain reads audit records"},
	{"node/resource/decide.go", "the application may take the path", "explain reads audit records"},
	{"node/session/session.go", "session is revoked", "explain, in an audit reason"},
	{"node/state/memberships.go", "no route names the group", "scripts, as a fixed JSON value"},
	{"policy/decide.go", "; the groups of this user are not known", "explain reads audit records"},
	{"policy/decide.go", "default deny", "explain reads audit records"},
	{"policy/decide.go", "forbidden by ", "explain reads audit records"},
	{"policy/decide.go", "policy error", "explain reads audit records"},
	{"policy/decide.go", "the application may take the path", "explain reads audit records"},
	{"policy/nearest.go", "in group ", "the CLI and console find temporary groups in access terms"},
}

func TestPhrasesMatchedByScriptsOrOtherReleasesAreUnchanged(t *testing.T) {
	t.Parallel()
	for _, p := range frozenPhrases {
		source, err := fs.ReadFile(repo, p.file)
		if err != nil {
			t.Fatal(err)
		}

		if !strings.Contains(textsIn(source), p.phrase) {
			t.Errorf("%s must keep the phrase %q (%s)", p.file, p.phrase, p.use)
		}
	}
}
