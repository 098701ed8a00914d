package auditview

import (
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/access"
)

// parseLog turns lines of the form "ACTOR ACTION NAME=VALUE…" into records whose ID is their line number. The
// names "after", "kind" and "decision" set the record's own fields.
func parseLog(lines []string) (records []access.Record) {
	now := time.Unix(0, 0)
	for i, line := range lines {
		words := strings.Fields(line)
		r := audit.Record{Kind: audit.KindAdmin, Actor: audit.Actor{Subject: words[0]}}.With("action", words[1])
		for _, word := range words[2:] {
			name, value, _ := strings.Cut(word, "=")
			r.Detail[name] = value
		}

		delay, _ := time.ParseDuration(r.Detail["after"])
		now = now.Add(delay + time.Second)
		r.Time, r.Decision = now, r.Detail["decision"]
		if kind := r.Detail["kind"]; kind != "" {
			r.Kind = audit.Kind(kind)
		}
		records = append(records, access.Record{ID: strconv.Itoa(i + 1), Record: r})
	}
	return records
}

func TestFollowUpEventsAreGroupedUnderTheirCause(t *testing.T) {
	t.Parallel()
	const quarantine, exclude = "ana node.quarantine node=n1", "leader group.remove-members gone=n1 group=gossip"
	tests := []struct {
		name string
		log  []string
		want string // the rows, newest first, each followed by its follow-ups
	}{
		{"cascade", []string{"ana key.revoke key=k1 nodes=n1", "ana key.revoke key=k2", exclude,
			"leader gossip.use", "leader gossip.remove"}, "2 1+3+4+5"},
		{"rotations", []string{"ana key.rotate key=a successor=b", "ana key.approve key=d predecessor=c",
			"leader node.rebind from=a to=b", "leader node.rebind from=c to=d"}, "2+4 1+3"},
		{"in force", []string{"ana revoke.user revision=1.5", "ana revoke.user revision=1.6",
			"leader change.in_force of=revoke.user revision=1.5"}, "2 1+3"},
		{"signing keys", []string{"ana signing-key.rotate kids=a,b", "leader signing-key kid=b",
			"leader signing-key kid=c"}, "3 1+2"},
		{"CA", []string{"ana ca.prepare serial=7", "leader ca.activate serial=7"}, "1+2"},
		{"gossip key", []string{quarantine, exclude, "ana gossip.install", "leader gossip.use"}, "3+4 1+2"},

		{"cause is not on the page", []string{exclude}, "1"},
		{"cause comes later", []string{exclude, quarantine}, "2 1"},
		{"other node", []string{"ana node.quarantine node=n2", exclude}, "2 1"},
		{"two causes", []string{quarantine, "leader group.remove-members gone=n1,n2"}, "2 1"},
		{"incomplete list", []string{quarantine, exclude + " count=70"}, "2 1"},
		{"much later", []string{quarantine, exclude + " after=1h"}, "2 1"},
		{"refused cause", []string{quarantine + " decision=deny", exclude}, "2 1"},
		{"forged cause", []string{quarantine + " kind=forged", exclude}, "2 1"},
		{"forged step", []string{quarantine, exclude + " kind=forged"}, "2 1"},
		{"step by a person", []string{"ana key.rotate key=a successor=b", "bob node.rebind from=a to=b"}, "2 1"},
		{"records without details", []string{"ana key.rotate", "leader node.rebind"}, "2 1"},
	}

	for _, test := range tests {
		var rows []string
		for _, e := range FoldFollowUps(Entries(parseLog(test.log))) {
			row := e.ID
			for _, step := range e.followUps {
				row += "+" + step.ID
			}
			rows = append(rows, row)
		}

		if got := strings.Join(rows, " "); got != test.want {
			t.Errorf("%s: rows = %q, want %q", test.name, got, test.want)
		}
	}
}
