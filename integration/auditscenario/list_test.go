package auditscenario_test

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit"
)

// Searches accept these kinds, although no record is stored with them.
const (
	kindEvent  audit.Kind = "event"
	kindSearch audit.Kind = "search"
)

// person is a user, a service or an administrator.
type person struct{ subject, email string }

var leader = person{subject: "leader"}

func (p person) is(name string) bool { return name == p.subject || name == p.email }

// period is the time from just before a step to just after it.
type period struct{ from, to time.Time }

func (p period) contains(t time.Time) bool { return !t.Before(p.from) && !t.After(p.to) }

// quantity says how many records an entry has.
type quantity int

const (
	exactly   quantity = iota // entry.times records, or one if that is not set
	atMostOne                 // for example, the outcome of a short request, which only a busy machine makes long enough to record
	oneOrMore                 // such as the chunks of a command's output
	anyNumber                 // for what the mesh does on its own schedule
)

// entry describes one thing that happened in the scenario and that the audit log must contain. It is built
// from what the test did and what its clients saw, and never from a record.
type entry struct {
	// These fields identify the entry's records. Empty ones match any record.
	kind    audit.Kind
	action  string // a control node's action, or the name of an event
	node    *site
	request string
	during  period

	quantity quantity
	times    int
	// If set, the node may aggregate some or all of the occurrences into counting records of this kind.
	countedAs audit.Kind

	// These fields are the facts that searches and exports must report.
	by, target person
	from       string
	keys       []string // the IDs of provisioning keys
	route      string
	decision   string // audit.Allow, audit.Deny, or empty if nothing was decided

	change        bool // whether the step changed the mesh
	changedRoutes []string

	session, device, path string
	text                  string // the text of a command or an SQL statement
	status                int
	size                  int64
	rateLimited           bool
}

func (e *entry) String() string {
	return fmt.Sprintf("%s %s by %q from %q (route %q, path %.30q, decision %q)",
		e.kind, e.action, e.by.subject, e.from, e.route, e.path, e.decision)
}

// record is a record as the CLI prints it and the exports send it.
type record struct {
	ID     audit.ID     `json:"id"`
	Record audit.Record `json:"record"`
}

func (r *record) String() string { return fmt.Sprintf("%s %.700s", r.ID, r.Record.AppendJSON(nil)) }

// kind returns the kind as searches name it.
func (r *record) kind() audit.Kind {
	switch {
	case r.Record.IsEvent():
		return kindEvent
	case r.Record.IsSearch():
		return kindSearch
	}
	return r.Record.Kind
}

// weight returns how many occurrences the record stands for.
func (r *record) weight() int {
	if span := cmp.Or(r.Record.Refusals, r.Record.Gap); span != nil {
		return int(span.Count)
	}
	return 1
}

// describes reports whether r is one of the entry's records.
func (e *entry) describes(r *record) bool {
	stored := &r.Record
	if e.node != nil && e.node.id != r.ID.Node {
		return false
	}
	if (e.by == leader) != (stored.Actor.Subject == leader.subject) { // the leader also acts on its own during other steps
		return false
	}

	switch kind := r.kind(); {
	case kind != e.kind && kind != e.countedAs:
		return false
	case kind == audit.KindRefusals: // one counting record can span several steps
		return stored.SourceIP == e.from
	case kind == audit.KindGap:
		return stored.Route == e.route
	case kind == audit.KindGroups: // match by session, because the leader learns of a sign-in later
		return stored.Actor.SessionID == e.session
	}

	action := cmp.Or(stored.Detail[audit.DetailEvent], stored.Detail["action"])
	return (e.action == "" || e.action == action) && (e.request == "" || e.request == stored.RequestID) &&
		(e.during == period{} || e.during.contains(stored.Time))
}

// list holds the expected entries of the scenario, in the order in which they happened.
type list struct {
	entries []*entry

	// disturbed is set if the machine was so slow that a step had to be repeated. The failed attempt may have
	// left records, so records without an entry are then skipped instead of reported.
	disturbed bool
}

func (l *list) add(e entry) {
	e.times = max(e.times, 1)

	// A node keeps one refusal count for each source and route, so merge such entries.
	for _, earlier := range l.entries {
		if e.kind == audit.KindRefusals && earlier.kind == e.kind && earlier.node == e.node &&
			earlier.from == e.from && earlier.route == e.route {
			earlier.times += e.times
			return
		}
	}
	l.entries = append(l.entries, &e)
}

// item is an entry together with one of its records.
type item struct {
	*entry
	stored *record
}

// itemOf pairs an entry with one of its records. If the record only counts occurrences, it leaves out the
// facts that such a record cannot have.
func itemOf(e *entry, r *record) item {
	switch kind := r.kind(); kind {
	case audit.KindRefusals:
		e = &entry{kind: kind, node: e.node, by: e.by, from: e.from, route: e.route, decision: e.decision,
			session: e.session, rateLimited: e.rateLimited}
	case audit.KindGap:
		e = &entry{kind: kind, node: e.node, route: e.route}
	}
	return item{e, r}
}

// hasResponse reports whether the record must have the status and size. A long request has them in its
// outcome. Whether a short request has them in its decision depends on how fast the machine was.
func (i item) hasResponse() bool {
	return i.status != 0 && (i.kind == audit.KindOutcome || i.stored.Record.HasOutcome())
}

// match pairs each record with its entry. It also describes the entries that lack records, and the records
// that have no entry.
func (l *list) match(records []*record) (items []item, missing, extra []string) {
	seen := map[*entry]int{}
	for _, r := range records {
		i := slices.IndexFunc(l.entries, func(e *entry) bool {
			full := e.quantity <= atMostOne && seen[e]+r.weight() > e.times
			return e.describes(r) && (!full || l.disturbed && r.weight() > 1)
		})
		if i < 0 {
			extra = append(extra, r.String())
			continue
		}

		seen[l.entries[i]] += r.weight()
		items = append(items, itemOf(l.entries[i], r))
	}

	for _, e := range l.entries {
		if (e.quantity == exactly || e.quantity == oneOrMore) && seen[e] < e.times {
			missing = append(missing, fmt.Sprintf("%s: %d of %d", e, seen[e], e.times))
		}
	}
	return items, missing, extra
}
