package access

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// The ID of an allow item, such as billing#1, is its position, so it changes when an earlier item is removed.
// This file follows a rule back through the configuration history by its content.

// maxChangesRead limits how many changes to routes and policies a review reads, newest first.
const maxChangesRead = 2000

// ruleVersion is an allow rule in one version of its resource.
type ruleVersion struct {
	id string
	// names holds the entries of the lists to which one can add without affecting the other entries, such as
	// "groups:okta/eng" or "accounts:root".
	names map[string]bool
	lists []string // the fields that have entries in names
	rest  string   // everything else
}

// covers reports whether v gives the named callers and accounts the same access as a later version does.
func (v *ruleVersion) covers(later *ruleVersion, names []string) bool {
	return v.rest == later.rest && !slices.ContainsFunc(names, func(name string) bool { return !v.names[name] })
}

// ruleChange is one change to a resource.
type ruleChange struct {
	*iapmeshv1.ConfigChange
	before []*ruleVersion
}

// ruleHistory holds the current allow rules and their earlier versions.
type ruleHistory struct {
	current map[string]*ruleVersion // by ID
	owner   map[string]resource.Ref // by ID
	rules   map[resource.Ref][]*ruleVersion
	changes map[resource.Ref][]ruleChange // newest first
}

func allowID(route string, index int) string { return route + "#" + strconv.Itoa(index) }

func (m *Mesh) ruleHistory(ctx context.Context, config *resource.Configuration) (*ruleHistory, error) {
	h := &ruleHistory{current: map[string]*ruleVersion{}, owner: map[string]resource.Ref{},
		rules: map[resource.Ref][]*ruleVersion{}, changes: map[resource.Ref][]ruleChange{}}
	for _, doc := range config.Documents() {
		for _, v := range rulesIn(doc.Ref(), doc.JSON) {
			h.current[v.id], h.owner[v.id] = v, doc.Ref()
			h.rules[doc.Ref()] = append(h.rules[doc.Ref()], v)
		}
	}

	client := iapmeshv1.NewConfigHistoryServiceClient(m.API)
	hasRules := func(r *iapmeshv1.ChangedResource) bool { return h.rules[refOf(r)] != nil }
	req := &iapmeshv1.ListConfigChangesRequest{PageSize: 200}
	for read := 0; read < maxChangesRead; {
		page, err := client.ListConfigChanges(ctx, req)
		if err != nil {
			return nil, err
		}

		for _, change := range page.Changes {
			listsAll := int(change.ResourceCount) <= len(change.Resources)
			if listsAll && !slices.ContainsFunc(change.Resources, hasRules) {
				continue
			}
			read++
			change, err = confighistory.Get(client, ctx,
				&iapmeshv1.GetConfigChangeRequest{Revision: change.Revision})
			if err != nil {
				return nil, err
			}
			h.add(change)
		}
		if page.NextBefore == nil || len(page.Changes) == 0 {
			break
		}
		req.Before = page.NextBefore
	}
	return h, nil
}

func refOf(r *iapmeshv1.ChangedResource) resource.Ref {
	return resource.Ref{Kind: r.Kind, Name: r.Name}
}

func (h *ruleHistory) add(change *iapmeshv1.ConfigChange) {
	for _, r := range change.Resources {
		if ref := refOf(r); h.rules[ref] != nil {
			h.changes[ref] = append(h.changes[ref], ruleChange{change, rulesIn(ref, r.Before.GetSpec())})
		}
	}
	change.Resources = nil // release the specs
}

// rulesIn returns the allow rules in a resource's JSON. It decodes leniently, because an old version of a
// resource need not be valid today.
func rulesIn(ref resource.Ref, spec []byte) (rules []*ruleVersion) {
	var doc struct {
		Allow []map[string]any
		Cedar string
	}
	if ref.Kind != "Route" && ref.Kind != "Policy" || json.Unmarshal(spec, &doc) != nil {
		return nil
	}

	for id, text := range policy.Permits(doc.Cedar) {
		rules = append(rules, &ruleVersion{id: id, rest: text})
	}
	for i, item := range doc.Allow {
		v := &ruleVersion{id: allowID(ref.Name, i), names: map[string]bool{}}
		for _, field := range []string{"groups", "users", "emails", "domains", "services", "accounts"} {
			list, _ := item[field].([]any)
			for _, entry := range list {
				v.names[listEntry(field, fmt.Sprint(entry))] = true
			}
			if len(list) > 0 {
				item[field] = "listed"
				v.lists = append(v.lists, field)
			}
		}
		v.rest = fmt.Sprintf("%q", item) // sorted by key
		rules = append(rules, v)
	}
	return rules
}

func listEntry(field, value string) string {
	if field == "emails" || field == "domains" {
		value = strings.ToLower(value)
	}
	return field + ":" + value
}

// namesIn returns the entries of a rule's lists through which it applies to a caller, who is in the given
// groups and uses the given account. If who is nil, it returns all entries.
func (h *ruleHistory) namesIn(
	id string, who *identity.Identity, groups []string, account string,
) (out []string) {
	v := h.current[id]
	if v == nil {
		return nil
	}
	if who == nil {
		return slices.Collect(maps.Keys(v.names))
	}

	add := func(field, value string) {
		if slices.Contains(v.lists, field) && v.names[listEntry(field, value)] {
			out = append(out, listEntry(field, value))
		}
	}
	for _, group := range groups {
		add("groups", group)
	}
	if service, ok := strings.CutPrefix(who.Subject, identity.ServiceProvider+"/"); ok {
		add("services", service)
	}
	add("users", who.Subject)
	add("emails", who.Email)
	add("domains", who.Email[strings.LastIndexByte(who.Email, '@')+1:])
	if account != "" {
		add("accounts", account)
		for i := range len(account) + 1 {
			add("accounts", account[:i]+"*")
		}
	}
	return out
}

// ruleTrace is the history of one rule, as far as it concerns some callers and accounts.
type ruleTrace struct {
	added *iapmeshv1.ConfigChange // nil if the history does not reach back that far
	since time.Time               // when the rule was added, or when the known history begins
	ids   []idSpan                // newest first
}

// idSpan is a time in which a rule had one ID. A zero end is open.
type idSpan struct {
	id       string
	from, to time.Time
}

// trace follows a rule back to the change that gave the named callers and accounts their present access.
func (h *ruleHistory) trace(id string, names []string) ruleTrace {
	t := ruleTrace{ids: []idSpan{{id: id}}}
	for _, change := range h.changes[h.owner[id]] {
		span := &t.ids[len(t.ids)-1]
		t.since = state.Time(change.At).Truncate(time.Second) // the index has no fractions
		span.from = t.since
		if change.Baseline {
			break
		}

		var earlier *ruleVersion
		for _, v := range change.before {
			if v.covers(h.current[id], names) && (earlier == nil || v.id == span.id) {
				earlier = v
			}
		}
		if earlier == nil {
			t.added = change.ConfigChange
			break
		}
		if earlier.id != span.id {
			t.ids = append(t.ids, idSpan{id: earlier.id, from: t.since, to: state.Time(change.At)})
		}
	}
	return t
}

// ruleToday returns the current ID of the rule that had an ID at some time, or "" if it has since been
// changed or removed.
func (h *ruleHistory) ruleToday(route, id string, at time.Time) string {
	for _, v := range h.rules[resource.Ref{Kind: "Route", Name: route}] {
		if t := h.trace(v.id, h.namesIn(v.id, nil, nil, "")); t.hadID(id, at) {
			return v.id
		}
	}
	if h.owner[id].Kind == "Policy" {
		return id
	}
	return ""
}

// hadID reports whether the rule had an ID at some time.
func (t *ruleTrace) hadID(id string, at time.Time) bool {
	return slices.ContainsFunc(t.ids, func(s idSpan) bool {
		return s.id == id && !at.Before(s.from) && (s.to.IsZero() || at.Before(s.to))
	})
}

// lostID reports whether the rule gave up an ID after some time.
func (t *ruleTrace) lostID(id string, after time.Time) bool {
	return slices.ContainsFunc(t.ids, func(s idSpan) bool { return s.id == id && s.to.After(after) })
}

// describe sets who added the rule, and when.
func (t *ruleTrace) describe(g *Grant) {
	if t.added == nil {
		g.GrantedBy = "unknown"
		return
	}
	g.GrantedBy, g.GrantedAt = confighistory.Author(t.added), t.since
	g.GrantedIn = "revision " + state.RevisionOf(t.added.Revision).String()
}
