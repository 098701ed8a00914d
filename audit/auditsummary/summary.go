// Package auditsummary describes an audit record in one sentence, such as "Blocked dave@example.com: left",
// for the tables of the console and the CLI. It does no I/O.
//
// A sentence says what happened. Who acted, when, where and with what answer have their own columns. It is
// built from the record's fields, never from the text of a message. Only a change that took effect is
// described as done: a refused or failed change begins with "Tried", and a request is named without a result.
//
// The wording is for people and may change. Programs should use package auditfacts.
package auditsummary

import (
	"cmp"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

const (
	maxValue = 200 // the most bytes that one field adds to a sentence
	maxNames = 3   // the most items that a list names
)

// Names resolves the IDs in a record. If a function is nil or returns "", the sentence has the name that the
// record stores, or else the ID.
type Names struct {
	Key  func(id string) string      // the name of a provisioning or service key
	Node func(id string) string      // the name of a node
	User func(subject string) string // the email address of a user
}

// Of describes a record of any kind and release. The result is one line without a final period. Unprintable
// characters are escaped, so it is safe for a terminal, but it is not escaped for HTML.
func Of(r *audit.Record, names Names) string {
	r = audit.Complete(r)
	s := summary{record: r, facts: auditfacts.Of(r), names: names}
	return escape.Line(s.sentence())
}

// summary holds the inputs of one sentence.
type summary struct {
	record *audit.Record
	facts  auditfacts.Facts
	names  Names
}

func (s *summary) sentence() string {
	switch r := s.record; r.Kind {
	case audit.KindDecision:
		return s.request()
	case audit.KindOutcome:
		if r.IsEvent() {
			return s.event()
		}
		return s.outcome()
	case audit.KindSignIn:
		return s.signIn()
	case audit.KindSignOut:
		return s.signOut()
	case audit.KindRefusals:
		return s.counted()
	case audit.KindJoin, audit.KindRotation, audit.KindRevocation, audit.KindAdmin:
		return s.controlPlane()
	case audit.KindGroups:
		return "Recorded the user's groups"
	case audit.KindRun:
		return "The node started"
	case audit.KindGap:
		if r.Gap == nil {
			return "Lost records"
		}
		return "Lost " + phrase.Count(r.Gap.Count, "record") + optional(": ", clip(r.Gap.Reason))
	case audit.KindForged: // only the reader's finding can be trusted
		return "A forged record" + optional(": ", s.field("doubt"))
	default:
		return "A record of an unknown kind" + optional(": ", clip(string(r.Kind)))
	}
}

// succeeded reports whether the record states neither a refusal nor a failure.
func (s *summary) succeeded() bool {
	return s.facts.Result == auditfacts.Succeeded && s.record.Status < 400
}

// field returns a detail of the record, shortened for a sentence.
func (s *summary) field(name string) string { return clip(s.record.Detail[name]) }

// is reports whether a detail has the given value.
func (s *summary) is(name, value string) bool { return s.record.Detail[name] == value }

// duration returns a detail that holds a duration in words, or unchanged if it holds something else.
func (s *summary) duration(name string) string {
	d, err := time.ParseDuration(s.record.Detail[name])
	if err != nil || d < time.Second {
		return s.field(name)
	}
	return phrase.Duration(d)
}

// count returns a detail that holds a number, with its noun. Without a number, it returns the plural noun.
func (s *summary) count(name, noun string) string {
	n, err := strconv.ParseUint(s.record.Detail[name], 10, 64)
	if err != nil {
		return phrase.Noun(0, noun)
	}
	return phrase.Count(n, noun)
}

// resolve returns the name for an ID, or "" if it is unknown.
func resolve(find func(string) string, id string) string {
	if find == nil || id == "" {
		return ""
	}
	return clip(find(id))
}

func clip(text string) string { return phrase.Clip(text, maxValue) }

// optional returns prefix followed by value, or "" if value is empty.
func optional(prefix, value string) string {
	if value == "" {
		return ""
	}
	return prefix + value
}

// when returns text if the condition holds, and otherwise "".
func when(condition bool, text string) string {
	if !condition {
		return ""
	}
	return text
}

// named returns "key ci" for the arguments "a key" and "ci". It returns "a key" if the name is empty, as it
// can be in a record of an older release.
func named(withArticle, name string) string {
	if name == "" {
		return withArticle
	}
	_, noun, _ := strings.Cut(withArticle, " ")
	return noun + " " + name
}

// list formats items as "a, b and c", or as "a, b, c and 4 more".
func list(items []string) string {
	last := len(items) - 1
	if last < 1 || len(items) > maxNames {
		return phrase.Some(items, maxNames)
	}
	return strings.Join(items[:last], ", ") + " and " + items[last]
}

// Items splits a detail that lists IDs or roles. Depending on the action, commas or spaces separate them.
func Items(detail string) []string {
	return strings.FieldsFunc(detail, func(r rune) bool { return r == ',' || r == ' ' })
}

// key names the key whose ID is in a detail.
func (s *summary) key(field string) string {
	id := s.field(field)
	return named("a key", cmp.Or(resolve(s.names.Key, id), id))
}

// nodeName returns the name of the node whose ID is in a detail.
func (s *summary) nodeName(field string) string {
	id := s.field(field)
	return cmp.Or(resolve(s.names.Node, id), id)
}

// nodes names the nodes whose IDs a detail lists, or returns "" if there are none.
func (s *summary) nodes(field string) string {
	ids := Items(s.record.Detail[field])
	for i, id := range ids[:min(len(ids), maxNames)] {
		ids[i] = cmp.Or(resolve(s.names.Node, id), clip(id))
	}
	return optional(phrase.Noun(len(ids), "node")+" ", list(ids))
}

// user names the user whom an action affected, preferably by the address that the user had at the time.
func (s *summary) user() string {
	if emails := s.facts.TargetEmails; len(emails) > 0 {
		return clip(emails[0])
	}
	return cmp.Or(resolve(s.names.User, s.facts.Target), clip(s.facts.Target), "a user")
}
