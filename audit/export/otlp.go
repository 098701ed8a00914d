package export

import (
	"bytes"
	"context"
	"encoding/hex"
	"encoding/json"
	"log/slog"
	"maps"
	"slices"
	"strconv"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// logRecord is the JSON encoding of an OTLP LogRecord. See
// https://opentelemetry.io/docs/specs/otlp/#json-protobuf-encoding.
type logRecord struct {
	Time       string     `json:"timeUnixNano"`
	Severity   int        `json:"severityNumber"`
	Body       any        `json:"body"`
	Attributes []keyValue `json:"attributes"`
	TraceID    string     `json:"traceId,omitempty"`
}

type keyValue struct {
	Key   string `json:"key"`
	Value any    `json:"value"`
}

type object map[string]any

// logs encodes a batch as an ExportLogsServiceRequest. Each audit record becomes the body of one log record.
func logs(entries []collect.Entry) ([]byte, error) {
	const info, warn = 9, 13
	records := make([]logRecord, len(entries))
	for i, e := range entries {
		numbers := json.NewDecoder(bytes.NewReader(e.Record.AppendWithContent(nil)))
		numbers.UseNumber()
		var body map[string]any
		if err := numbers.Decode(&body); err != nil {
			return nil, err
		}

		facts := factsOf(&e.Record)
		r := logRecord{
			Time: strconv.FormatInt(max(0, e.Record.Time.UnixNano()), 10), Severity: info, Body: anyValue(body),
			Attributes: attributesOf(e.ID, &facts),
		}
		if severityOf(e.Record.Kind, facts.Result) > severityInformational {
			r.Severity = warn
		}
		if id, err := hex.DecodeString(e.Record.TraceID); err == nil && len(id) == 16 {
			r.TraceID = e.Record.TraceID
		}
		records[i] = r
	}
	return json.Marshal(object{"resourceLogs": []object{{
		"resource":  object{"attributes": []keyValue{{"service.name", anyValue("iapmesh")}}},
		"scopeLogs": []object{{"scope": object{"name": "audit"}, "logRecords": records}},
	}}})
}

// anyValue converts a value from a decoded record to an OTLP AnyValue.
func anyValue(v any) object {
	switch v := v.(type) {
	case map[string]any:
		values := []keyValue{}
		for _, k := range slices.Sorted(maps.Keys(v)) {
			values = append(values, keyValue{k, anyValue(v[k])})
		}
		return object{"kvlistValue": object{"values": values}}
	case []any:
		values := []object{}
		for _, item := range v {
			values = append(values, anyValue(item))
		}
		return object{"arrayValue": object{"values": values}}
	case []string:
		values := []object{}
		for _, item := range v {
			values = append(values, anyValue(item))
		}
		return object{"arrayValue": object{"values": values}}
	case json.Number:
		if _, err := v.Int64(); err == nil {
			return object{"intValue": v.String()}
		}
		return object{"doubleValue": v}
	}
	return object{"stringValue": v} // records contain no other types
}

// attributesOf returns a record's ID and facts as attributes. The names follow OpenTelemetry's semantic
// conventions where they exist.
func attributesOf(id audit.ID, f *auditfacts.Facts) []keyValue {
	var all []keyValue
	add := func(key, value string) {
		if value != "" {
			all = append(all, keyValue{key, anyValue(value)})
		}
	}
	addList := func(key string, values []string) {
		if len(values) > 0 {
			all = append(all, keyValue{key, anyValue(values)})
		}
	}

	add("log.record.uid", id.String())
	add("user.id", f.Subject)
	add("user.email", f.Email)
	add("session.id", f.Session)
	if f.Source.IsSingleIP() {
		add("client.address", f.Source.Addr().String())
	} else if f.Source.IsValid() {
		add("iapmesh.source_network", f.Source.String())
	}

	add("iapmesh.action", f.Action)
	add("iapmesh.result", string(f.Result))
	add("iapmesh.target", f.Target)
	add("iapmesh.route", f.Route)
	addList("iapmesh.changed_routes", f.ChangedRoutes)
	addList("iapmesh.keys", f.Keys(nil))
	if f.Refusals > 0 {
		all = append(all, keyValue{"iapmesh.refusals", anyValue(json.Number(strconv.FormatUint(f.Refusals, 10)))})
	}
	return all
}

// reportRejected returns a callback that logs and counts the records that an OTLP receiver has dropped from a
// batch. The protocol forbids resending them, and does not identify them.
func reportRejected(logger *slog.Logger, name string) func(context.Context, *reply) error {
	return func(ctx context.Context, a *reply) error {
		var response struct {
			PartialSuccess struct {
				Rejected json.Number `json:"rejectedLogRecords"`
				Message  string      `json:"errorMessage"`
			} `json:"partialSuccess"`
		}
		if len(a.body) > 0 && json.Unmarshal(a.body, &response) != nil {
			return fault.New(fault.Unavailable, "the receiver did not return an OTLP response: check the URL")
		}

		if n, err := response.PartialSuccess.Rejected.Int64(); err == nil && n > 0 {
			n = min(n, int64(len(a.sent)))
			collect.ReportRejections(ctx, int(n))
			logger.Error("the export receiver rejected audit records; they were skipped", "export", name,
				"records", n, "reason", a.explain(response.PartialSuccess.Message))
		}
		return nil
	}
}
