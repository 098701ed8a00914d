package backup_test

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/restore/backup"
)

func TestFromRecordsRecoversDenials(t *testing.T) {
	t.Parallel()
	at := time.Unix(1_700_000_000, 0).UTC()
	record := func(minutes int, detail map[string]string) audit.Record {
		return audit.Record{Time: at.Add(time.Duration(minutes) * time.Minute), Node: "n-control",
			Actor: audit.Actor{Subject: "admin/ana"}, Detail: detail}
	}
	type denialSummary struct {
		Kind         keyring.DenialKind
		Value, State string
		Block        bool
	}

	for name, tc := range map[string]struct {
		records []audit.Record
		want    []denialSummary
	}{
		"nothing": {nil, nil},
		"no revocation": {[]audit.Record{record(0, map[string]string{"action": "key.issue", "key": "k"}),
			record(1, nil)}, nil},
		"one of each": {[]audit.Record{
			record(1, map[string]string{"action": "revoke.user", "value": "dev/eve", "block": "yes"}),
			record(2, map[string]string{"action": "revoke.node", "value": "n-1"}),
			record(3, map[string]string{"action": "revoke.signing_key", "value": "s-1"}),
			record(4, map[string]string{"action": "admin.revoke", "id": "u-1", "name": "bob"}),
			record(5, map[string]string{"action": "key.revoke", "key": "k-1", "cascade": "keep", "nodes": ""}),
		}, []denialSummary{
			{keyring.DenyAdmin, "u-1", "", false}, {keyring.DenyKey, "k-1", "", false},
			{keyring.DenyNode, "n-1", "", false},
			{keyring.DenySigningKey, "s-1", "", false}, {keyring.DenySubject, "dev/eve", "", true},
		}},
		"lifted": {[]audit.Record{
			record(0, map[string]string{"action": "revoke.user", "value": "dev/eve", "block": "yes"}),
			record(1, map[string]string{"action": "revocation.lift", "kind": "subject", "value": "dev/eve"}),
		}, nil},
		"revoked again, and told out of order": {[]audit.Record{
			record(2, map[string]string{"action": "revoke.user", "value": "dev/eve", "block": "yes"}),
			record(1, map[string]string{"action": "revocation.lift", "kind": "subject", "value": "dev/eve"}),
			record(0, map[string]string{"action": "revoke.user", "value": "dev/eve", "block": "yes"}),
		}, []denialSummary{{keyring.DenySubject, "dev/eve", "", true}}},
		"sessions alone, which no restoration takes back": {[]audit.Record{
			record(0, map[string]string{"action": "revoke.session", "value": "sid"}),
			record(1, map[string]string{"action": "revoke.user", "value": "dev/eve", "block": "no"}),
		}, nil},
		"tokens of a service, which a restoration does not end": {[]audit.Record{
			record(0, map[string]string{"action": "revoke.user", "value": "service/ci", "block": "yes"}),
			record(1, map[string]string{"action": "revoke.user", "value": "service/ci", "block": "no"}),
			record(2, map[string]string{"action": "revoke.user", "value": "service/cd", "block": "no"}),
		}, []denialSummary{{keyring.DenySubject, "service/cd", "", false}, {keyring.DenySubject, "service/ci", "", true}}},
		"devices: only blocks, and a lift is not that of a user": {[]audit.Record{
			record(0, map[string]string{"action": "revoke.device", "value": "dev/a", "block": "yes"}),
			record(1, map[string]string{"action": "revoke.device", "value": "dev/a", "block": "no"}),
			record(2, map[string]string{"action": "revoke.device", "value": "dev/b", "block": "no"}),
			record(3, map[string]string{"action": "revoke.device", "value": "dev/c", "block": "yes"}),
			record(4, map[string]string{"action": "revoke.user", "value": "dev/c", "block": "yes"}),
			record(5, map[string]string{"action": "revocation.lift", "kind": "device", "value": "dev/c",
				"unblocked": "yes"}),
		}, []denialSummary{{keyring.DenyDevice, "dev/a", "", true}, {keyring.DenyDevice, "dev/c", "", false},
			{keyring.DenySubject, "dev/c", "", true}}},
		"a block stays": {[]audit.Record{
			record(0, map[string]string{"action": "revoke.user", "value": "dev/eve", "block": "yes"}),
			record(1, map[string]string{"action": "revoke.user", "value": "dev/eve", "block": "no"}),
		}, []denialSummary{{keyring.DenySubject, "dev/eve", "", true}}},
		"cascades": {[]audit.Record{
			record(0, map[string]string{"action": "revoke.node", "value": "n-2"}),
			record(1, map[string]string{"action": "key.revoke", "key": "k-1", "cascade": "quarantine",
				"nodes": "n-1 n-2"}),
			record(2, map[string]string{"action": "key.revoke", "key": "k-2", "cascade": "kill", "nodes": "n-3"}),
			record(3, map[string]string{"action": "key.revoke", "key": "k-3", "cascade": "keep", "nodes": "n-4"}),
		}, []denialSummary{
			{keyring.DenyKey, "k-1", "", false}, {keyring.DenyKey, "k-2", "", false},
			{keyring.DenyKey, "k-3", "", false},
			{keyring.DenyNode, "n-1", "quarantined", false}, {keyring.DenyNode, "n-2", "", false},
			{keyring.DenyNode, "n-3", "", false},
		}},
		"for a time": {[]audit.Record{
			record(0, map[string]string{"action": "key.suspend", "key": "k-1"}),
			record(1, map[string]string{"action": "key.suspend", "key": "k-2"}),
			record(2, map[string]string{"action": "key.resume", "key": "k-2"}),
			record(3, map[string]string{"action": "node.quarantine", "node": "n-1"}),
			record(4, map[string]string{"action": "node.quarantine", "node": "n-2"}),
			record(5, map[string]string{"action": "node.release", "node": "n-2"}),
			record(6, map[string]string{"action": "node.remove", "node": "n-3"}),
		}, []denialSummary{{keyring.DenyKey, "k-1", "suspended", false}, {keyring.DenyNode, "n-1", "quarantined", false},
			{keyring.DenyNode, "n-3", "left", false}}},
		"released after a cascade": {[]audit.Record{
			record(0, map[string]string{"action": "key.revoke", "key": "k-1", "cascade": "quarantine",
				"nodes": "n-1 n-2"}), record(1, map[string]string{"action": "node.release", "node": "n-1"}),
		}, []denialSummary{{keyring.DenyKey, "k-1", "", false}, {keyring.DenyNode, "n-2", "quarantined", false}}},
		"revoked stays revoked": {[]audit.Record{
			record(0, map[string]string{"action": "key.revoke", "key": "k-1", "cascade": "keep"}),
			record(1, map[string]string{"action": "key.suspend", "key": "k-1"}),
			record(2, map[string]string{"action": "key.resume", "key": "k-1"}),
			record(0, map[string]string{"action": "revoke.node", "value": "n-1"}),
			record(1, map[string]string{"action": "node.quarantine", "node": "n-1"}),
			record(2, map[string]string{"action": "node.release", "node": "n-1"}),
		}, []denialSummary{{keyring.DenyKey, "k-1", "", false}, {keyring.DenyNode, "n-1", "", false}}},
		"suspended, then revoked": {[]audit.Record{
			record(0, map[string]string{"action": "key.suspend", "key": "k-1"}),
			record(1, map[string]string{"action": "key.revoke", "key": "k-1", "cascade": "keep"}),
		}, []denialSummary{{keyring.DenyKey, "k-1", "", false}}},
		"keys that were suspended, or had a successor": {[]audit.Record{
			record(0, map[string]string{"action": "key.suspend", "key": "k-1"}),
			record(0, map[string]string{"action": "key.suspend", "key": "k-2"}),
			record(1, map[string]string{"action": "key.resume", "key": "k-2"}),
			record(0, map[string]string{"action": "key.revoke", "key": "k-3"}),
			record(1, map[string]string{"action": "key.resume", "key": "k-3"}),
			record(2, map[string]string{"action": "key.suspend", "key": "k-3"}),
			record(0, map[string]string{"action": "key.rotate", "key": "k-4", "successor": "k-5"}),
			record(0, map[string]string{"action": "key.rotate", "key": "k-6", "successor": "k-7", "state": "pending"}),
			record(0, map[string]string{"action": "key.rotate", "key": "k-8", "successor": "k-9", "state": "pending"}),
			record(1, map[string]string{"action": "key.approve", "key": "k-9", "predecessor": "k-8"}),
			record(1, map[string]string{"action": "key.approve", "key": "k-first"}),
			record(0, map[string]string{"action": "key.close-proposal", "key": "k-p"}),
		}, []denialSummary{
			{keyring.DenyKey, "k-1", "suspended", false}, {keyring.DenyKey, "k-3", "", false},
			{keyring.DenyKey, "k-4", "suspended", false},
			{keyring.DenyKey, "k-8", "suspended", false}, {keyring.DenyKey, "k-p", "", false},
		}},
		"nodes that were quarantined, or removed": {[]audit.Record{
			record(0, map[string]string{"action": "node.quarantine", "node": "n-1"}),
			record(0, map[string]string{"action": "node.quarantine", "node": "n-2"}),
			record(1, map[string]string{"action": "node.release", "node": "n-2"}),
			record(0, map[string]string{"action": "key.revoke", "key": "k-1", "cascade": "quarantine",
				"nodes": "n-3"}), record(1, map[string]string{"action": "node.release", "node": "n-3"}),
			record(0, map[string]string{"action": "revoke.node", "value": "n-4"}),
			record(1, map[string]string{"action": "node.quarantine", "node": "n-4"}),
			record(0, map[string]string{"action": "node.remove", "node": "n-5"}),
		}, []denialSummary{
			{keyring.DenyKey, "k-1", "", false}, {keyring.DenyNode, "n-1", "quarantined", false},
			{keyring.DenyNode, "n-4", "", false}, {keyring.DenyNode, "n-5", "left", false},
		}},
		"held back when a restoration was confirmed": {[]audit.Record{
			record(0, map[string]string{"action": "snapshot.confirm", "except": "abcdefgh n-1"}),
		}, []denialSummary{{keyring.DenyKey, "abcdefgh", "suspended", false},
			{keyring.DenyNode, "n-1", "quarantined", false}}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var got []denialSummary
			for _, d := range backup.FromRecords(tc.records, backup.Writers{"n-control": true}) {
				if d.Source != keyring.FromAuditLog || d.By != "admin/ana" || d.At.IsZero() {
					t.Errorf("denial of %s %s has source %s, author %s and time %s; want the audit log, admin/ana and a non-zero time",
						d.Kind, d.Value, d.Source, d.By, d.At)
				}
				got = append(got, denialSummary{d.Kind, d.Value, d.State, d.Block})
			}

			if diff := cmp.Diff(tc.want, got); diff != "" {
				t.Errorf("denials (-want +got):\n%s", diff)
			}
		})
	}
}

// A control node that was removed may still submit an audit log with arbitrary records and timestamps.
// Those records must not lift any denial.
func TestRemovedControlNodeCannotLiftDenials(t *testing.T) {
	t.Parallel()
	recordBy := func(second int64, node, action, key, value string) audit.Record {
		return audit.Record{Time: time.Unix(1_700_000_000+second, 0).UTC(), Node: node,
			Detail: map[string]string{"action": action, key: value, "kind": string(keyring.RevokeSubject),
				"block": "yes"}}
	}

	var got []string
	for _, d := range backup.FromRecords([]audit.Record{
		recordBy(1, "n-control", "revoke.user", "value", "dev/eve"), recordBy(2, "n-control", "revoke.user", "value",
			"dev/ana"), recordBy(3, "n-control", "key.suspend", "key", "k-1"),
		recordBy(4, "n-taken", "revocation.lift", "value", "dev/eve"), recordBy(4, "n-taken", "key.resume", "key", "k-1"),
		recordBy(5, "n-control", "revocation.lift", "value", "dev/ana"),
		recordBy(6, "n-taken", "revoke.user", "value", "dev/mallory"), // n-taken was the leader at that time
		recordBy(7, "n-control", "node.quarantine", "node", "n-taken"),
		recordBy(8, "n-taken", "node.release", "node", "n-taken"),
	}, backup.Writers{"n-control": true, "n-taken": true}) {
		got = append(got, string(d.Kind)+" "+d.Value)
	}
	if diff := cmp.Diff([]string{"key k-1", "node n-taken", "user dev/eve", "user dev/mallory"},
		got); diff != "" {
		t.Errorf("denials (-want +got):\n%s", diff)
	}
}

// A compromised proxy can write anything into its own audit log. Its records must neither lift nor add a
// denial.
func TestProxyRecordsCannotAddOrLiftDenials(t *testing.T) {
	t.Parallel()
	at := time.Unix(1_700_000_000, 0).UTC()
	recordBy := func(node, action, key, value string) audit.Record {
		at = at.Add(time.Second)
		return audit.Record{Time: at, Node: node, Detail: map[string]string{"action": action, key: value,
			"kind": string(keyring.RevokeSubject), "block": "yes"}}
	}

	records := []audit.Record{
		recordBy("n-control", "revoke.user", "value", "dev/eve"), recordBy("n-control", "key.suspend", "key", "k-1"),
		recordBy("n-control", "node.quarantine", "node", "n-1"),
	}
	for _, forger := range []string{"n-proxy", "n-unknown"} {
		records = append(records, recordBy(forger, "revocation.lift", "value", "dev/eve"),
			recordBy(forger, "key.resume", "key", "k-1"), recordBy(forger, "node.release", "node", "n-1"))
	}
	records = append(records, recordBy("n-proxy", "admin.revoke", "id", "u-1"),
		recordBy("n-unknown", "key.revoke", "key", "k-2"))

	var got []string
	for _, d := range backup.FromRecords(records, backup.Writers{"n-control": true, "n-proxy": false}) {
		got = append(got, string(d.Kind)+" "+d.Value)
	}
	if diff := cmp.Diff([]string{"key k-1", "key k-2", "node n-1", "user dev/eve"}, got); diff != "" {
		t.Errorf("denials (-want +got):\n%s", diff)
	}
}
