// Package searchlog records who searches and exports the audit log.
//
// Unlike access to a session recording, a search is never refused because its record cannot be written, since
// administrators need the log most during an outage. The record waits in a bounded [Queue] instead.
//
// Callers must authenticate the administrator and find a control node, because only control nodes may write
// these records.
//
// A search with --follow is recorded once, and a live console page once per control node that serves it.
package searchlog

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// Each field of a filter has its own limit in bytes, so that a long value cannot push out the others.
const (
	maxValue  = 256
	maxList   = 2 << 10
	maxFilter = 8 << 10
)

// lateAfter is the delay after which a record also includes the time when the search started.
const lateAfter = 5 * time.Second

// Search is one search, export or summary of the audit log.
type Search struct {
	By       audit.Actor
	SourceIP string
	Time     time.Time
	Action   string // audit.ActionSearch, audit.ActionExport or audit.ActionSummarize
	Filter   string // from Filter
}

// Record returns the audit record for the search. The filter is stored only as a detail, so searching for a
// user, request or key never matches this record through its filter.
func (s Search) Record(now time.Time) *audit.Record {
	detail := map[string]string{"action": s.Action, "filter": phrase.Clip(s.Filter, maxFilter)}
	if now.Sub(s.Time).Abs() > lateAfter {
		detail["searched_at"] = phrase.Time(s.Time)
	}

	return &audit.Record{Kind: audit.KindAdmin, Time: now, Actor: s.By, SourceIP: s.SourceIP, Detail: detail}
}

// Filter describes the fields that are set in an AuditService request, or returns "all" if none are. For
// example:
//
//	user=ana@example.com limit=50 text="drop table"
func Filter(req proto.Message) string {
	message := req.ProtoReflect()
	fields := message.Descriptor().Fields()

	var parts []string
	for i := range fields.Len() {
		if field := fields.Get(i); message.Has(field) && field.Name() != "report_coverage" { // not a filter
			parts = append(parts, string(field.Name())+"="+fieldText(field, message.Get(field)))
		}
	}

	if len(parts) == 0 {
		return "all"
	}
	return strings.Join(parts, " ")
}

func fieldText(field protoreflect.FieldDescriptor, value protoreflect.Value) string {
	switch {
	case field.IsList() && field.Message() != nil:
		return strconv.Itoa(value.List().Len())
	case field.IsList():
		return listText(value.List())
	case field.Message() != nil:
		if stamp, ok := value.Message().Interface().(*timestamppb.Timestamp); ok {
			return stamp.AsTime().Format(time.RFC3339Nano)
		}
		return "set"
	}
	return quote(value.String())
}

func listText(list protoreflect.List) string {
	var items []string
	size := 0
	for i := range list.Len() {
		item := quote(list.Get(i).String())
		size += len(item) + 1
		if size > maxList {
			items = append(items, fmt.Sprintf("…+%d", list.Len()-i))
			break
		}
		items = append(items, item)
	}

	return strings.Join(items, ",")
}

// quote truncates a value, and quotes it if it contains control characters or could be mistaken for several
// values.
func quote(text string) string {
	quoted := strconv.Quote(text)
	switch {
	case len(quoted) > maxValue:
		// Collapse white space, which searches ignore, so that padding cannot push the words out of the record.
		quoted = strconv.Quote(strings.Join(strings.Fields(text), " "))
		return phrase.Clip(quoted[:len(quoted)-1], maxValue) + `"`
	case strings.ContainsAny(quoted, ` ,=\`):
		return quoted
	}
	return text
}
