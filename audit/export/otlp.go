package export

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strconv"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// logRecord is a LogRecord of OTLP in JSON, https://opentelemetry.io/docs/specs/otlp/#json-protobuf-encoding.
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

// logs encodes a batch as an ExportLogsServiceRequest. The body of a log record is the record of the audit
// log, its attribute log.record.uid the record's position.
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
		r := logRecord{
			Time: strconv.FormatInt(max(0, e.Record.Time.UnixNano()), 10), Severity: info, Body: anyValue(body),
			Attributes: []keyValue{{"log.record.uid", anyValue(e.ID.String())}},
		}
		if e.Record.Decision == audit.Deny || e.Record.Kind == audit.KindForged {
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

// anyValue is a value of a record as an AnyValue of OTLP.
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
	case json.Number:
		if _, err := v.Int64(); err == nil {
			return object{"intValue": v.String()}
		}
		return object{"doubleValue": v}
	}
	return object{"stringValue": v} // records have no other values
}

// reportRejected logs how many records an OTLP receiver has refused for good: it forbids to send them again.
func reportRejected(logger *slog.Logger, name string) func(answer []byte) error {
	return func(answer []byte) error {
		var a struct {
			PartialSuccess struct {
				Rejected json.Number `json:"rejectedLogRecords"`
				Message  string      `json:"errorMessage"`
			} `json:"partialSuccess"`
		}
		if len(answer) > 0 && json.Unmarshal(answer, &a) != nil {
			return fault.New(fault.Unavailable, "the receiver did not return an OTLP response: check the URL")
		}
		if n, err := a.PartialSuccess.Rejected.Int64(); err == nil && n > 0 {
			logger.Error("a receiver has rejected records of the audit log: it does not have them", "export", name,
				"records", n, "reason", fmt.Sprintf("%.200s", a.PartialSuccess.Message))
		}
		return nil
	}
}
