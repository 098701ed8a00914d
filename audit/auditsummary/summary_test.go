package auditsummary_test

import (
	"cmp"
	"strings"
	"testing"
	"unicode"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/audit/auditsummary"
	"github.com/iapmesh/iapmesh/testkit/auditnames"
)

func testNames() auditsummary.Names {
	known := map[string]string{"k1": "eu-north", "n1": "px-1", "n2": "px-2", "sso/dave": "dave@example.com"}
	find := func(id string) string { return known[id] }
	return auditsummary.Names{Key: find, Node: find, User: find}
}

// with returns a record whose details are given as "name=value".
func with(r audit.Record, details ...string) audit.Record {
	for _, detail := range details {
		name, value, _ := strings.Cut(detail, "=")
		r = r.With(name, value)
	}
	return r
}

func change(name string, details ...string) audit.Record {
	return with(audit.Record{Kind: audit.KindAdmin}.With("action", name), details...)
}

func event(name string, details ...string) audit.Record {
	return with(audit.Record{Kind: audit.KindOutcome}.With(audit.DetailEvent, name), details...)
}

func counted(reason string, details ...string) audit.Record {
	span := &audit.Span{Count: 6, Reason: reason}
	return with(audit.Record{Kind: audit.KindRefusals, Route: "wiki", Refusals: span}, details...)
}

// everyAction returns a record without details for each action, including the actions of older releases.
func everyAction() (all []audit.Record) {
	for _, a := range action.All() {
		all = append(all, audit.Record{Kind: a.Row().Kind}.With("action", a.Row().Name))
	}

	withoutCommit := "audit.search audit.export audit.summarize recording.read recording.denied call.denied " +
		"console.sign_in node.depart node.stand-down snapshot.remember receipt.complete receipt.prune"
	for name := range strings.FieldsSeq(withoutCommit) {
		all = append(all, change(name))
	}
	for _, name := range auditnames.LiteralActions("../..") {
		all = append(all, change(name))
	}
	return all
}

func TestEveryKindActionAndEventHasSummary(t *testing.T) {
	t.Parallel()
	records := everyAction()
	for _, name := range auditnames.Kinds("../..") {
		kind := audit.Kind(name)
		if writer, _ := audit.WhoWrites(kind); writer != audit.ControlNodes || kind == audit.KindGroups {
			records = append(records, audit.Record{Kind: kind})
		}
	}

	events := auditnames.Events("../..")
	if len(events) == 0 {
		t.Fatal("found no event names in the source, want at least one")
	}
	for _, name := range events {
		records = append(records, event(name))
	}

	for _, r := range records {
		name := cmp.Or(r.Detail["action"], r.Detail[audit.DetailEvent], string(r.Kind))
		got := auditsummary.Of(&r, auditsummary.Names{})

		for _, fallback := range []string{"Recorded the action", "Recorded the event", "A record of an unknown"} {
			if strings.HasPrefix(got, fallback) {
				t.Errorf("summary of %s = %q, want a specific sentence instead of the fallback", name, got)
			}
		}
		if got == "" || strings.Join(strings.Fields(got), " ") != got || unicode.IsLower(rune(got[0])) {
			t.Errorf("summary of %s without details = %q, want a whole sentence", name, got)
		}
	}
}

func TestRefusedOrFailedActionIsSummarizedAsAttempt(t *testing.T) {
	t.Parallel()
	records := append(everyAction(), change("from.the-future"), audit.Record{Kind: audit.KindSignIn},
		audit.Record{Kind: audit.KindSignOut})

	for _, r := range records {
		denied, failed := r, r
		denied.Decision = audit.Deny
		failed.Status = 503

		for _, attempt := range []audit.Record{denied, failed} {
			if got := auditsummary.Of(&attempt, testNames()); !strings.HasPrefix(got, "Tried ") {
				t.Errorf("summary of %+v = %q, want the prefix \"Tried \"", attempt, got)
			}
		}
	}
}

func TestOfSummarizesRecords(t *testing.T) {
	t.Parallel()
	join := audit.Record{Kind: audit.KindJoin}
	signIn := audit.Record{Kind: audit.KindSignIn}
	tests := []struct {
		want   string
		record audit.Record
	}{
		{"Blocked dave@example.com: left", change("revoke.user", "value=sso/dave", "block=yes", "reason=left")},
		{"Blocked old@example.com", change("revoke.user", "value=sso/dave", "block=yes", "email=old@example.com")},
		{"Revoked the sessions of sso/eve", change("revoke.user", "value=sso/eve", "block=no")},
		{"Unblocked dave@example.com",
			change("revocation.lift", "kind=subject", "value=sso/dave", "unblocked=yes")},
		{"Lifted the revocation of device a/1", change("revocation.lift", "kind=device", "value=a/1")},
		{"Ended session s1", change("revoke.session", "value=s1")},
		{"Ended a session of dave@example.com", change("revoke.session", "value=s1", "user=sso/dave")},

		{"Revoked key eu-north and quarantined node px-1: leaked",
			change("key.revoke", "key=k1", "cascade=quarantine", "nodes=n1", "reason=leaked")},
		{"Revoked key k9 and nodes px-1, px-2, n3 and 2 more",
			change("key.revoke", "key=k9", "cascade=kill", "nodes=n1 n2 n3 n4 n5")},
		{"Revoked key eu-north, but kept its nodes", change("key.revoke", "key=k1", "cascade=keep")},
		{"Rotated key eu-north", change("key.rotate", "key=k1", "state=active")},
		{"Issued a successor to key eu-north, pending approval", change("key.rotate", "key=k1", "state=pending")},
		{"Issued key core for the roles control and proxy, pending approval",
			change("key.issue", "name=core", "grants=control,proxy", "state=pending")},
		{"Scheduled the rotation of key eu-north every 30 days",
			change("key.schedule", "key=k1", "every=720h0m0s")},
		{"Turned off the scheduled rotation of key eu-north", change("key.schedule", "key=k1", "every=0s")},
		{"Moved nodes px-1 and px-2 to the successor of key eu-north",
			change("node.rebind", "from=k1", "to=k2", "nodes=n1 n2")},
		{"Bound node px-7 to key eu-north", change("node.rebind", "name=px-7", "key=k1")},
		{"Replaced the shared key for eu-north to exclude node px-1",
			change("group.remove-members", "gone=n1", "grace=no", "group=assert/eu-north/_")},
		{"Replaced the proxies' shared key to exclude 70 nodes",
			change("group.remove-members", "gone=n1,n2", "count=70", "group=proxies")},
		{"Resumed writes to the store", change("store.end-writes", "resume=yes")},

		{"Created identity provider okta; updated route git and the settings: ticket 42", change("apply",
			"changes=update Route/git, create IdentityProvider/okta, update Settings/mesh", "reason=ticket 42")},
		{"Deleted policy old; made other changes", change("apply", "changes=delete Policy/old, upd…+900")},
		{"Applied the configuration without changes", change("apply", "changes=")},
		{"Applied a configuration", change("apply")},

		{"Requested membership of dba for 1 hour: a fire",
			change("access.request", "group=dba", "duration=1h0m0s", "reason=a fire")},
		{"Added ana to dba for 20 minutes, without an approver",
			change("access.approve", "email=ana", "group=dba", "duration=1h", "granted=20m", "self_approval=yes")},
		{"Gave the first of two approvals to add ana to dba for 20 minutes",
			change("access.approve", "email=ana", "group=dba", "granted=20m", "approval=1 of 2")},

		{"Joined the mesh as node px-1 in eu with the role proxy",
			with(join, "decision=admitted", "name=px-1", "region=eu", "roles=proxy")},
		{"Tried to join the mesh", with(join, "decision=refused", "reason=revoked")},
		{"Tried to call KeyService/IssueKey", change("call.denied", "call=KeyService/IssueKey")},
		{"Tried to use the console 6 times", counted("too many", "action=call.denied", "call=console")},
		{"Tried to call EnrollService/Join 6 times", counted("too many", "call=EnrollService/Join")},
		{"6 requests to wiki redirected to sign in", counted("sign_in_required")},
		{"6 requests to wiki with a revoked credential", counted("revoked")},
		{"6 requests to wiki refused", counted("several")},

		{"Signed in to wiki with sso", with(signIn, "by=provider", "target=wiki", "provider=sso")},
		{"Carried the sign-in over to wiki", with(signIn, "by=host", "target=wiki", "provider=sso")},
		{"GET wiki/x", audit.Record{Kind: audit.KindDecision, Method: "GET", Host: "wiki", Path: "/x"}},
		{"SSH to build as root", with(audit.Record{Kind: audit.KindDecision, Method: "CONNECT", Route: "build",
			Destination: "ssh://a:22"}, "account=root")},
		{"Sent statement 1: DROP TABLE t", event("statement", "statement=1", "sql=DROP TABLE t")},
		{"Asked to rename /a to /b", event("file", "action=rename", "path=/a", "to=/b")},
		{"Error 42501 in statement 1: denied", event("result", "statement=1", "error=42501", "message=denied")},

		{"Recorded the action zone.split: growth", change("zone.split", "reason=growth")},
		{"Recorded the event copy", event("copy")},
		{"A record of an unknown kind: billing", audit.Record{Kind: "billing"}},
		{"A forged record: it names another node", with(audit.Record{Kind: audit.KindForged},
			"action=revoke.user", "block=yes", "doubt=it names another node")},

		// User-supplied text is not interpreted, and cannot send control sequences to a terminal.
		{`Removed node px-1: <b>n1</b> 1h0m0s %s\n\u001b[2J\u202e`,
			change("node.remove", "node=n1", "reason=<b>n1</b> 1h0m0s %s\n\x1b[2J\u202e")},
		{"Removed a node: " + strings.Repeat("x", 200) + "…",
			change("node.remove", "reason="+strings.Repeat("x", 5000))},
	}

	for _, test := range tests {
		if got := auditsummary.Of(&test.record, testNames()); got != test.want {
			t.Errorf("summary:\ngot  %q\nwant %q", got, test.want)
		}
	}
}
