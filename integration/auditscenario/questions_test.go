package auditscenario_test

import (
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
)

// question is an audit log search, with a predicate that selects the expected entries that it must return.
type question struct {
	args    []string // arguments of "iapmesh query audit"
	console string   // the query of the console's audit page; empty if the console has no such filter
	selects func(item) bool
	kind    audit.Kind // event and search records are returned only if the query names their kind
	warns   bool
}

func filter(flag, value string, selects func(item) bool) question {
	q := question{args: []string{"--" + flag, value}, selects: selects}
	switch flag {
	case "user", "key", "route", "region", "device", "request":
		q.console = url.Values{flag: {value}}.Encode()
	case "decision", "kind":
		q.console = "answer=" + value
	}
	return q
}

// asText returns the same question as a free-text search, as typed into the search box.
func (q question) asText() question {
	q.args = q.args[1:]
	q.console = url.Values{"q": q.args}.Encode()
	return q
}

func (q question) and(other question) question {
	both := question{args: slices.Concat(q.args, other.args), kind: q.kind + other.kind,
		selects: func(i item) bool { return q.selects(i) && other.selects(i) }}

	// The console has one menu for decisions and kinds.
	sameMenu := strings.HasPrefix(q.console, "answer=") && strings.HasPrefix(other.console, "answer=")
	if q.console != "" && other.console != "" && !sameMenu {
		both.console = q.console + "&" + other.console
	}
	return both
}

func (q question) answeredBy(i item) bool {
	hidden := i.kind == kindEvent || i.kind == kindSearch
	return (!hidden || q.kind == i.kind) && q.selects(i)
}

// underKey asks for the actions that were performed with the keys that have these IDs.
func underKey(name string, ids ...string) question {
	return filter("key", name, func(i item) bool {
		return slices.ContainsFunc(i.keys, func(id string) bool { return slices.Contains(ids, id) })
	})
}

// aboutUser asks for the actions in which a user is the actor or the target.
func aboutUser(name string) question {
	return filter("user", name, func(i item) bool { return i.by.is(name) || i.target.is(name) })
}

func decided(decision string) question {
	return filter("decision", decision, func(i item) bool { return i.decision == decision })
}

func changes() question { return filter("kind", "change", func(i item) bool { return i.change }) }

func ofKind(kind audit.Kind) question {
	q := filter("kind", string(kind), func(i item) bool {
		return i.kind == kind || kind == audit.KindOutcome && i.stored.Record.HasOutcome()
	})
	q.kind = kind
	if kind == audit.KindAdmin {
		q.console = "" // in the console, this value means changes
	}
	return q
}

func onRoute(name string) question {
	return filter("route", name, func(i item) bool {
		return i.route == name || slices.Contains(i.changedRoutes, name)
	})
}

func fromSource(source string) question {
	network, err := netip.ParsePrefix(source)
	return filter("source", source, func(i item) bool {
		return i.from == source || err == nil && i.from != "" && network.Contains(netip.MustParseAddr(i.from))
	})
}

func belowPath(path string) question {
	return filter("path", path, func(i item) bool { return strings.HasPrefix(i.path+"/", path+"/") })
}

func onDevice(name string) question {
	return filter("device", name, func(i item) bool { return strings.EqualFold(i.device, name) })
}

func withStatement(words string) question {
	hasWords := func(i item) bool { return strings.Contains(strings.ToLower(i.text), words) }
	return filter("text", words, hasWords).asText().and(ofKind(kindEvent))
}

func serverErrors() question {
	return question{args: []string{"--errors"}, console: "answer=errors",
		selects: func(i item) bool { return i.status >= 500 && i.hasResponse() }}
}

func rateLimited() question {
	return question{args: []string{"--rate-limited"}, console: "answer=rate-limited",
		warns:   true, // the search warns that counted requests appear later
		selects: func(i item) bool { return i.rateLimited }}
}

// questions returns the four main questions (refusals, changes, actions of each key, actions of each user),
// followed by questions for every other filter.
func (in *investigator) questions() []question {
	ana, bob := userOf("ana@example.com"), userOf("bob@example.com")
	refused := decided(audit.Deny)
	all := []question{refused, changes()}

	for name, ids := range in.keys {
		all = append(all, underKey(name, ids...))
		for _, id := range ids {
			all = append(all, underKey(id, id))
		}
	}
	for _, name := range in.distinct(func(e *entry) []string {
		return []string{e.by.subject, e.by.email, e.target.subject}
	}) {
		all = append(all, aboutUser(name))
	}

	for _, name := range in.distinct(func(e *entry) []string {
		return append([]string{e.route}, e.changedRoutes...)
	}) {
		all = append(all, onRoute(name))
	}
	for _, address := range in.distinct(func(e *entry) []string { return []string{e.from} }) {
		all = append(all, fromSource(address))
	}
	for _, kind := range in.distinct(func(e *entry) []string {
		return []string{string(e.kind), string(e.countedAs)}
	}) {
		all = append(all, ofKind(audit.Kind(kind)))
	}
	for _, id := range in.distinct(func(e *entry) []string { return []string{e.session} }) {
		all = append(all, filter("session", id, func(i item) bool { return i.session == id }))
	}

	download := in.first(func(e *entry) bool { return e.path == "/files/slow/download" })
	downloadRequest := filter("request", download.request, func(i item) bool { return i.request == download.request })
	atEdge := func(i item) bool { return i.node == in.edge }

	// Pick a time between two steps. The time filters are checked against the stored timestamps, because only
	// the records have the exact times.
	middle := in.first(func(e *entry) bool { return e.action == "admin.issue" && e.from != "" }).during.from
	before := func(i item) bool { return i.stored.Record.Time.Before(middle) }

	return append(all,
		decided(audit.Allow), serverErrors(), rateLimited(), downloadRequest, onDevice(laptop),
		fromSource("127.0.4.0/24"), belowPath("/files/slow"), belowPath("/api"),
		filter("node", in.edge.id, atEdge), filter("region", in.edge.Name, atEdge),
		filter("until", middle.Format(time.RFC3339Nano), before),
		filter("since", middle.Format(time.RFC3339Nano), func(i item) bool { return !before(i) }),

		aboutUser("mallory@example.com").asText(), fromSource(fromLeak).asText(), downloadRequest.asText(),
		underKey("ci", in.keys["ci"]...).asText(), underKey(in.edge.key, in.edge.key).asText(),
		belowPath("/files/slow").asText(), onDevice(laptop).asText(),
		withStatement("drop table"), withStatement("systemctl restart"),

		refused.and(ofKind(audit.KindJoin)), refused.and(ofKind(audit.KindAdmin)),
		refused.and(underKey("ci", in.keys["ci"]...)), refused.and(onRoute("api")),
		refused.and(aboutUser("admin/watcher")), refused.and(fromSource(fromFlood)),
		changes().and(fromSource(fromOwner)), changes().and(onRoute("old")),
		aboutUser(ana.email).and(serverErrors()), aboutUser(bob.email).and(ofKind(audit.KindOutcome)),
		aboutUser(ana.email).and(ofKind(kindEvent)), fromSource(fromBob).and(ofKind(kindEvent)),
		underKey("proxies", in.keys["proxies"]...).and(ofKind(kindEvent)),
	)
}

// distinct returns the sorted, unique, non-empty values of the given fields in all expected entries.
func (l *list) distinct(fields func(*entry) []string) (values []string) {
	for _, e := range l.entries {
		values = append(values, fields(e)...)
	}
	slices.Sort(values)
	return slices.DeleteFunc(slices.Compact(values), func(v string) bool { return v == "" })
}

func (l *list) first(is func(*entry) bool) *entry { return l.entries[slices.IndexFunc(l.entries, is)] }
