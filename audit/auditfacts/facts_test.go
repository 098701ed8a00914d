package auditfacts_test

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	succeeded = auditfacts.Succeeded
	failed    = auditfacts.Failed
	refused   = auditfacts.Refused
)

type facts = auditfacts.Facts

var office = netip.MustParsePrefix("192.0.2.7/32")

// storedRecords has records as nodes store them, including the forms that only earlier releases wrote.
var storedRecords = map[string]struct {
	json string
	want facts
}{
	"request": {
		`{"kind":"decision","route":"wiki","source_ip":"::ffff:192.0.2.7","decision":"allow","status":502,
		"actor":{"subject":"okta/1","email":"a@b.c","session_id":"s","provisioning_key":"k1",
		"minting_provisioning_key":"k2","signing_kid":"s-1"},"detail":{"device":"macs/AB"}}`,
		facts{Subject: "okta/1", Email: "a@b.c", Session: "s", Device: "macs/ab", Source: office, ServingKey: "k1",
			MintingKey: "k2", Route: "wiki", Action: "decision", Decision: audit.Allow, Result: failed}},
	"service call": {
		`{"kind":"decision","decision":"allow","actor":{"minting_provisioning_key":"k","signing_kid":"k"}}`,
		facts{MintingKey: "k", CallerKey: "k", Action: "decision", Decision: audit.Allow, Result: succeeded}},
	"revoked service key": {
		`{"kind":"decision","decision":"deny","detail":{"key":"k","caller":"service/ci"}}`,
		facts{Subject: "service/ci", CallerKey: "k", Action: "decision", Decision: audit.Deny, Result: refused,
			Refusals: 1}},
	"revoked service key in 0.6": {
		`{"kind":"decision","decision":"deny","status":401,"reason":"Invalid: key 5xq3k2m7a4vbn6cd: revoked"}`,
		facts{CallerKey: "5xq3k2m7a4vbn6cd", Action: "decision", Decision: audit.Deny, Result: refused, Refusals: 1,
			Reason: "Invalid: key 5xq3k2m7a4vbn6cd: revoked", Lacks: auditfacts.LacksService}},
	"blocked service in 0.6": {
		`{"kind":"decision","decision":"deny","status":401,"reason":"Invalid: service/ci was blocked at 3"}`,
		facts{Subject: "service/ci", Action: "decision", Decision: audit.Deny, Result: refused, Refusals: 1,
			Reason: "Invalid: service/ci was blocked at 3"}},
	"a key in the caller's own text": {
		`{"kind":"decision","decision":"deny","status":401,"reason":"Invalid: for x: key 5xq3k2m7a4vbn6cd: y"}`,
		facts{Action: "decision", Decision: audit.Deny, Result: refused, Refusals: 1,
			Reason: "Invalid: for x: key 5xq3k2m7a4vbn6cd: y"}},
	"outcome in 0.6": {
		`{"kind":"outcome","reason":"cut","decision_id":"n1/0000019000000000/4"}`,
		facts{Action: "outcome", Result: failed, Reason: "cut", Lacks: auditfacts.LacksActor}},
	"outcome of a denied request": {
		`{"kind":"outcome","status":403,"actor":{"subject":"okta/1"},"detail":{"denied":"yes"}}`,
		facts{Subject: "okta/1", Action: "outcome"}},
	"outcome in 0.6 that may be of a denied request": {
		`{"kind":"outcome","status":403,"decision_id":"n1/0000019000000000/4"}`,
		facts{Action: "outcome", Lacks: auditfacts.LacksActor}},
	"event in 0.6": {
		`{"kind":"outcome","actor":{"subject":"okta/1"},"detail":{"event":"statement","key":"x"}}`,
		facts{Subject: "okta/1", Action: "event", Result: succeeded, Lacks: auditfacts.LacksSource}},
	"refused sign-in": {
		`{"kind":"sign_in","decision":"deny","actor":{"subject":"okta/1"}}`,
		facts{Subject: "okta/1", Action: "sign_in", Decision: audit.Deny, Result: refused, Refusals: 1}},
	"sign-out": {`{"kind":"sign_out"}`, facts{Action: "sign_out", Result: succeeded}},
	"groups":   {`{"kind":"groups"}`, facts{Action: "groups", Result: succeeded}},
	"run":      {`{"kind":"run"}`, facts{Action: "run", Result: succeeded}},
	"gap": {
		`{"kind":"gap","gap":{"count":3,"reason":"full"}}`, facts{Action: "gap", Result: failed, Reason: "full"}},
	"forged": {
		`{"kind":"forged","detail":{"action":"revoke.user","value":"okta/1","key":"k"}}`, facts{Action: "forged"}},
	"count": {
		`{"kind":"refusals","source_ip":"2001:db8::/64","decision":"deny",
		"refusals":{"count":40,"reason":"invalid_token"}}`,
		facts{Source: netip.MustParsePrefix("2001:db8::/64"), Action: "refusals", Decision: audit.Deny,
			Result: refused, Refusals: 40, Reason: "invalid_token"}},
	"count in 0.6": {
		`{"kind":"refusals","refusals":{"count":40,"reason":"invalid_token"}}`,
		facts{Action: "refusals", Decision: audit.Deny, Result: refused, Refusals: 40, Reason: "invalid_token",
			Lacks: auditfacts.LacksExactCount}},
	"admitted join": {
		`{"kind":"join","actor":{"subject":"key/k"},"detail":{"decision":"admitted","source":"192.0.2.7"}}`,
		facts{Subject: "key/k", CallerKey: "k", Source: office, Action: "join", Change: true, Decision: audit.Allow,
			Result: succeeded}},
	"refused join": {
		`{"kind":"join","actor":{"subject":"key/k"},
		"detail":{"decision":"refused","source":"192.0.2.7","reason":"revoked"}}`,
		facts{Subject: "key/k", CallerKey: "k", Source: office, Action: "join", Decision: audit.Deny,
			Result: refused, Refusals: 1, Reason: "revoked"}},
	"refused call": {
		`{"kind":"admin","decision":"deny","actor":{"subject":"admin/v"},
		"detail":{"action":"call.denied","key":"k","user":"okta/1"}}`,
		facts{Subject: "admin/v", Action: "call.denied", Decision: audit.Deny, Result: refused, Refusals: 1}},
	"block": {
		`{"kind":"revocation","source_ip":"192.0.2.7","actor":{"subject":"admin/o"},
		"detail":{"action":"revoke.user","value":"okta/1","addresses":"[{\"email\":\"a@b.c\"}]"}}`,
		facts{Subject: "admin/o", Target: "okta/1", TargetEmails: []string{"a@b.c"}, Source: office,
			Action: "revoke.user", Change: true, Result: succeeded}},
	"unblock in 0.6": {
		`{"kind":"admin","actor":{"subject":"admin/o"},
		"detail":{"action":"revocation.lift","kind":"subject","value":"okta/1"}}`,
		facts{Subject: "admin/o", Target: "okta/1", Action: "revocation.lift", Change: true, Result: succeeded,
			Lacks: auditfacts.LacksSource | auditfacts.LacksTargetEmail}},
	"revoked session in 0.6": {
		`{"kind":"revocation","actor":{"subject":"admin/o"},"detail":{"action":"revoke.session","value":"s"}}`,
		facts{Subject: "admin/o", TargetSession: "s", Action: "revoke.session", Change: true, Result: succeeded,
			Lacks: auditfacts.LacksSource | auditfacts.LacksTarget}},
	"a user's own sign-out": {
		`{"kind":"revocation","actor":{"subject":"node/n"},"detail":{"action":"revoke.session","value":"s"}}`,
		facts{Subject: "node/n", TargetSession: "s", Action: "revoke.session", Result: succeeded}},
	"operation that the leader continues": {
		`{"kind":"revocation","actor":{"subject":"a@b.c (okta/1)"},
		"detail":{"action":"key.revoke","key":"k","continued_by":"leader"}}`,
		facts{Subject: "okta/1", Email: "a@b.c", TargetKeys: []string{"k"}, Action: "key.revoke", Change: true,
			Result: succeeded}},
	"key revoked by its holder in 0.1": {
		`{"kind":"revocation","detail":{"action":"key.revoke","key":"k","source":"192.0.2.7"}}`,
		facts{Source: office, TargetKeys: []string{"k"}, Action: "key.revoke", Change: true, Result: succeeded}},
	"issued service key": {
		`{"kind":"admin","source_ip":"192.0.2.7",
		"detail":{"action":"key.issue","key":"k","name":"deploy","service":"ci"}}`,
		facts{Source: office, Target: "service/ci", TargetKeys: []string{"k"}, IssuedName: "deploy",
			Action: "key.issue", Change: true, Result: succeeded}},
	"nodes follow a rotation": {
		`{"kind":"rotation","actor":{"subject":"leader"},"detail":{"action":"node.rebind","from":"k1","to":"k2"}}`,
		facts{Subject: "leader", TargetKeys: []string{"k1", "k2"}, Action: "node.rebind", Change: true,
			Result: succeeded}},
	"from and to that are no keys": {
		`{"kind":"rotation","actor":{"subject":"leader"},"detail":{"action":"signing-key","from":"a","to":"b"}}`,
		facts{Subject: "leader", Action: "signing-key", Change: true, Result: succeeded}},
	"clipped apply": {
		`{"kind":"admin","source_ip":"192.0.2.7",
		"detail":{"action":"apply","changes":"create Policy/p, delete Route/a, update Route/b…+70000"}}`,
		facts{Source: office, ChangedRoutes: []string{"a"}, Action: "apply", Change: true, Result: succeeded,
			Lacks: auditfacts.LacksRoutes}},
}

func TestOfDerivesFactsForEveryRecordKind(t *testing.T) {
	t.Parallel()

	missing := auditfacts.StoredKinds()
	for name, tc := range storedRecords {
		record := must.Get(audit.Decode([]byte(tc.json)))
		missing = slices.DeleteFunc(missing, func(kind audit.Kind) bool { return kind == record.Kind })

		got := auditfacts.Of(&record)
		if diff := cmp.Diff(tc.want, got, cmpopts.EquateComparable(netip.Prefix{})); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}

		derives := got.Subject != record.Actor.Subject || got.Decision != record.Decision ||
			got.CallerKey != "" && got.CallerKey != got.MintingKey || got.Lacks == auditfacts.LacksActor
		if derives && auditfacts.IsLiteral(record.AppendJSON(nil)) {
			t.Errorf("%s: IsLiteral = true, want false: the record has derived facts, so a search must decode it", name)
		}
	}

	if len(missing) > 0 {
		t.Errorf("record kinds without a case in storedRecords = %v, want none", missing)
	}
}

func TestEveryActionIsClassifiedAsChangeUnlessExempt(t *testing.T) {
	t.Parallel()
	want := []action.Action{action.ReadPrivateKey, action.BeginAdminSession, action.TestWebhook,
		action.DropWebhookMessage, action.SaveSnapshot, action.ExportSignIns, action.NoteMissingCommits,
		action.InForce}

	for _, a := range action.All() {
		row := a.Row()
		record := audit.Record{Kind: row.Kind, Actor: audit.Actor{Subject: "admin/ana"},
			Detail: map[string]string{"action": row.Name}}
		if got := auditfacts.Of(&record).Change; got == slices.Contains(want, a) {
			t.Errorf("action %s: Change = %t, want the opposite", row.Name, got)
		}
	}
}

func TestAddCallerCopiesSubjectAndKeyFromErrorToRecord(t *testing.T) {
	t.Parallel()
	record := audit.Record{Kind: audit.KindDecision, Decision: audit.Deny}
	refusal := &auditfacts.CallerError{Subject: "service/ci", Key: "k", Err: errors.New("expired")}

	auditfacts.AddCaller(&record, fmt.Errorf("verify: %w", refusal))

	if got := auditfacts.Of(&record); got.Subject != "service/ci" || got.CallerKey != "k" {
		t.Errorf("facts = %+v, want Subject service/ci and CallerKey k", got)
	}
	if record.Privileged() {
		t.Error("Privileged = true, want false: a refused token must not use the spool's reserved space")
	}
}

func TestOfDoesNotAllocateForRequestRecord(t *testing.T) { //nolint:paralleltest // it counts allocations
	record := must.Get(audit.Decode([]byte(storedRecords["service call"].json)))
	record.SourceIP = "192.0.2.7"

	if n := testing.AllocsPerRun(100, func() { auditfacts.Of(&record) }); n != 0 {
		t.Errorf("Of made %v allocations, want 0", n)
	}
}
