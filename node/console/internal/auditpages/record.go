package auditpages

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/auditview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type recordPage struct {
	Warning string
	Fields  []ui.Cell
}

// showRecord shows all fields of one record. See auditview.RecordURL for its parameters.
func showRecord(r *web.Request) (*web.Page, error) {
	query := r.URL.Query()
	id, err := audit.ParseID(strings.ToValidUTF8(query.Get("id"), "\uFFFD"))
	if err != nil {
		return nil, err
	}
	at, err := time.Parse(time.RFC3339Nano, query.Get("at"))
	if err != nil {
		return nil, fault.New(fault.Invalid, "the link has no valid time: open the record from the audit log")
	}

	record, err := findRecord(r, id, at)
	if err != nil {
		return nil, err
	}
	fields, err := fieldsOf(record)
	if err != nil {
		return nil, err
	}

	data := recordPage{Fields: fields}
	if record.Kind == audit.KindForged {
		data.Warning = "The node was not allowed to write this record, so its fields cannot be trusted."
	}

	command := fmt.Sprintf("iapmesh query audit --node %s --since %s --until %s -o json", shell.Quote(id.Node),
		at.Format(time.RFC3339Nano), at.Add(time.Nanosecond).Format(time.RFC3339Nano))
	if record.IsEvent() {
		command += " --kind event"
	}
	return &web.Page{Section: "Audit", Title: "Audit record", Data: data, Command: command,
		Heading: auditview.Sentence(r, &record.Record),
		Lead:    "Recorded by " + escape.Lines(r.NodeName(id.Node)) + " " + ui.OnTime(at, r.Now()) + "."}, nil
}

// findRecord searches the instant at which a node wrote a record.
func findRecord(r *web.Request, id audit.ID, at time.Time) (*access.Record, error) {
	req := &iapmeshv1.QueryRequest{Node: id.Node, From: timestamppb.New(at),
		To: timestamppb.New(at.Add(time.Nanosecond)), Limit: maxExport}
	r.RecordSearch(audit.ActionSearch, req)

	mesh, done := auditview.Searcher(r.Env, r.View, auditview.SearchTimeout)
	defer done()

	var missing []string
	for _, kind := range []audit.Kind{"", auditfacts.KindEvent} { // other searches omit events
		req.Kind = string(kind)
		found, err := mesh.Search(r.Context(), req)
		if err != nil {
			return nil, err
		}

		i := slices.IndexFunc(found.Records, func(record access.Record) bool { return record.ID == id.String() })
		if i >= 0 {
			return &found.Records[i], nil
		}
		missing = found.Missing
	}

	if len(missing) > 0 {
		return nil, fault.New(fault.Unavailable, "%s", strings.Join(missing, " "))
	}
	return nil, fault.New(fault.NotFound, "the audit log has no record %.80q. Retention may have deleted it", id)
}

// fieldsOf lists a record's fields under their names in JSON, such as "detail.reason". The JSON omits
// recorded content, which only owners may read.
func fieldsOf(record *access.Record) ([]ui.Cell, error) {
	encoded, err := json.Marshal(record.Record)
	if err != nil {
		return nil, fmt.Errorf("encode record %s: %w", record.ID, err)
	}

	var object map[string]any
	decoder := json.NewDecoder(bytes.NewReader(encoded))
	decoder.UseNumber()
	if err := decoder.Decode(&object); err != nil {
		return nil, fmt.Errorf("decode record %s: %w", record.ID, err)
	}
	return appendFields([]ui.Cell{{Label: "id", Text: escape.Lines(record.ID)}}, "", object), nil
}

func appendFields(fields []ui.Cell, prefix string, object map[string]any) []ui.Cell {
	for _, name := range slices.Sorted(maps.Keys(object)) {
		var text string
		switch value := object[name].(type) {
		case map[string]any:
			fields = appendFields(fields, prefix+name+".", value)
		case []any:
			encoded, _ := json.Marshal(value) // it was just decoded from JSON
			text = string(encoded)
		default:
			text = fmt.Sprint(value)
		}

		if text != "" {
			fields = append(fields, ui.Cell{Label: escape.Lines(prefix + name), Text: escape.Lines(text)})
		}
	}
	return fields
}
