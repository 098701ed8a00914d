package export_test

import (
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/audit/export"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// factCase is a record, with attributes that its exports must have. "-" means that an attribute is absent.
type factCase struct {
	record     audit.Record
	ocsf, otlp map[string]string
	warning    bool
}

type detail = map[string]string

func factCases() map[string]factCase {
	ana := audit.Actor{Subject: "okta/1", Email: "ana@example.com", SessionID: "s1", ProvisioningKey: "k1"}
	ops := audit.Actor{Subject: "admin/ops"}
	minute := audit.Span{Count: 40, From: time.UnixMilli(1000), To: time.UnixMilli(9000)}

	return map[string]factCase{
		"an allowed request that the application fails": {
			record: audit.Record{Kind: audit.KindDecision, Decision: audit.Allow, Actor: ana, Method: "POST",
				Route: "wiki", SourceIP: "::ffff:203.0.113.7", Status: 502},
			ocsf: detail{"api.operation": "POST", "type_uid": "600301", "status_id": "1", "status_code": "failed",
				"src_endpoint.ip": "203.0.113.7", "api.service.name": "wiki"},
			otlp: detail{"user.id": "okta/1", "user.email": "ana@example.com", "session.id": "s1",
				"client.address": "203.0.113.7", "iapmesh.route": "wiki", "iapmesh.keys": "k1",
				"iapmesh.result": "failed", "iapmesh.refusals": "-"},
		},
		"a call with a revoked key": {
			record: audit.Record{Kind: audit.KindDecision, Decision: audit.Deny, Method: "GET", Status: 401,
				SourceIP: "fe80::1%eth0", Detail: detail{"key": "k2", "caller": "service/ci"}},
			ocsf: detail{"status_id": "2", "severity_id": "2", "actor.user.uid": "service/ci",
				"actor.user.credential_uid": "k2", "src_endpoint.ip": "fe80::1"},
			otlp:    detail{"user.id": "service/ci", "iapmesh.keys": "k2", "iapmesh.refusals": "1"},
			warning: true,
		},
		"an outcome": {
			record: audit.Record{Kind: audit.KindOutcome, Actor: ana, Method: "GET", Path: "/big", Status: 200},
			ocsf: detail{"api.operation": "outcome", "type_uid": "600399", "status_id": "1",
				"http_request.url.path": "/big", "http_response.code": "200"},
		},
		"a request that was cut off": {
			record: audit.Record{Kind: audit.KindOutcome, Reason: "idle", Route: "wiki"},
			ocsf:   detail{"status_id": "2", "status_code": "failed", "severity_id": "1", "status_detail": "idle"},
		},
		"a statement": {
			record: audit.Record{Kind: audit.KindOutcome, Actor: ana, Detail: detail{"event": "statement"}},
			ocsf:   detail{"api.operation": "event", "status_id": "1", "actor.user.uid": "okta/1"},
			otlp:   detail{"iapmesh.action": "event"},
		},
		"a sign-in with an address that OCSF does not allow": {
			record: audit.Record{Kind: audit.KindSignIn, Decision: audit.Allow, Method: "GET",
				Actor: audit.Actor{Subject: "okta/2", Email: "zoë@corp"}},
			ocsf: detail{"api.operation": "GET", "actor.user.name": "zoë@corp", "actor.user.email_addr": "-"},
			otlp: detail{"user.email": "zoë@corp"},
		},
		"a sign-out": {
			record: audit.Record{Kind: audit.KindSignOut, Decision: audit.Allow, Method: "POST", Actor: ana},
			ocsf:   detail{"status_id": "1", "actor.session.uid": "s1"},
		},
		"groups": {
			record: audit.Record{Kind: audit.KindGroups, Actor: ana},
			ocsf:   detail{"api.operation": "groups", "status_id": "1", "actor.user.email_addr": "ana@example.com"},
		},
		"a refused join": {
			record: audit.Record{Kind: audit.KindJoin, Actor: audit.Actor{Subject: "key/k3"},
				Detail: detail{"decision": "refused", "source": "198.51.100.9", "reason": "the key is revoked"}},
			ocsf: detail{"api.operation": "join", "status_id": "2", "severity_id": "2", "status_code": "refused",
				"status_detail": "the key is revoked", "src_endpoint.ip": "198.51.100.9",
				"actor.user.credential_uid": "k3"},
			otlp:    detail{"client.address": "198.51.100.9", "iapmesh.keys": "k3", "iapmesh.result": "refused"},
			warning: true,
		},
		"a rotation": {
			record: audit.Record{Kind: audit.KindRotation, Actor: audit.Actor{Subject: "leader"},
				Detail: detail{"action": "key.rotate", "key": "k1", "successor": "k2"}},
			ocsf: detail{"api.operation": "key.rotate", "src_endpoint.name": "px-1", "resources.0.type": "key",
				"resources.0.uid": "k1", "resources.1.uid": "k2"},
			otlp: detail{"iapmesh.keys": "k1,k2", "client.address": "-"},
		},
		"a block": {
			record: audit.Record{Kind: audit.KindRevocation, Actor: ops,
				Detail: detail{"action": "revoke.user", "value": "okta/1"}},
			ocsf: detail{"api.operation": "revoke.user", "resources.0.type": "user", "resources.0.uid": "okta/1"},
			otlp: detail{"user.id": "admin/ops", "iapmesh.target": "okta/1"},
		},
		"a revoked administrator": {
			record: audit.Record{Kind: audit.KindAdmin, Actor: ops, SourceIP: "192.0.2.1",
				Detail: detail{"action": "admin.revoke", "name": "eve"}},
			ocsf: detail{"api.operation": "admin.revoke", "activity_name": "admin.revoke", "status_id": "1",
				"severity_id": "1", "src_endpoint.ip": "192.0.2.1", "resources.0.uid": "admin/eve"},
			otlp: detail{"iapmesh.action": "admin.revoke", "iapmesh.result": "succeeded"},
		},
		"an apply": {
			record: audit.Record{Kind: audit.KindAdmin, Actor: ops,
				Detail: detail{"action": "apply", "changes": "create Route/wiki, delete Policy/old"}},
			ocsf: detail{"resources.0.type": "route", "resources.0.uid": "wiki", "resources.1.uid": "-"},
			otlp: detail{"iapmesh.changed_routes": "wiki"},
		},
		"a gap": {
			record: audit.Record{Kind: audit.KindGap, Gap: &audit.Span{Count: 3, Reason: "full"}},
			ocsf: detail{"api.operation": "gap", "status_id": "2", "severity_id": "3", "count": "3",
				"start_time": "-", "actor.app_name": "iapmesh"},
			warning: true,
		},
		"counted refusals from an IPv6 network": {
			record: audit.Record{Kind: audit.KindRefusals, SourceIP: "fd77::/64", Refusals: &minute},
			ocsf: detail{"status_id": "2", "severity_id": "2", "count": "40", "start_time": "1000",
				"end_time": "9000", "src_endpoint.ip": "-", "src_endpoint.subnet_uid": "fd77::/64",
				"actor.user.name": "unknown"},
			otlp: detail{"client.address": "-", "iapmesh.source_network": "fd77::/64",
				"iapmesh.refusals": "40"},
			warning: true,
		},
		"a source that is no address": {
			record: audit.Record{Kind: audit.KindDecision, Decision: audit.Allow, SourceIP: "@"},
			ocsf:   detail{"src_endpoint.ip": "-", "src_endpoint.name": "px-1"},
		},
		"a run": {
			record: audit.Record{Kind: audit.KindRun},
			ocsf:   detail{"api.operation": "run", "status_id": "1", "actor.app_name": "iapmesh"},
		},
		"a forged record": {
			record: audit.Record{Kind: audit.KindForged, Decision: audit.Allow, Actor: ana, SourceIP: "192.0.2.1",
				Route: "wiki", Refusals: &minute, Detail: detail{"action": "admin.issue"}},
			ocsf: detail{"api.operation": "forged", "status_id": "0", "severity_id": "4", "actor.user.uid": "-",
				"src_endpoint.ip": "-", "count": "-"},
			otlp:    detail{"user.id": "-", "client.address": "-", "iapmesh.route": "-", "iapmesh.result": "-"},
			warning: true,
		},
	}
}

func (c factCase) entries() []collect.Entry {
	e := entry(0)
	c.record.Time = e.Record.Time
	e.Record = c.record
	return []collect.Entry{e}
}

func TestExportTestCasesCoverEveryRecordKind(t *testing.T) {
	t.Parallel()
	cases := slices.Collect(maps.Values(factCases()))
	for _, kind := range auditfacts.StoredKinds() {
		if !slices.ContainsFunc(cases, func(c factCase) bool { return c.record.Kind == kind }) {
			t.Errorf("factCases has no case for the record kind %s", kind)
		}
	}
}

func wantAttributes(t *testing.T, got, want map[string]string) {
	t.Helper()
	for name, value := range want {
		if actual, found := got[name]; found == (value == "-") || found && actual != value {
			t.Errorf("attribute %s = %q, want %q", name, actual, value)
		}
	}
}

// flatten adds the leaves of a JSON value to a map, under names such as "resources.0.uid".
func flatten(into map[string]any, path string, value any) {
	switch value := value.(type) {
	case map[string]any:
		for name, v := range value {
			flatten(into, path+"."+name, v)
		}
	case []any:
		for i, v := range value {
			flatten(into, fmt.Sprint(path, ".", i), v)
		}
	default:
		into[path[1:]] = value
	}
}

func TestEveryRecordKindMapsToOCSFEvent(t *testing.T) {
	t.Parallel()
	r := newReceiver(t, func(http.ResponseWriter, *http.Request, string) {})
	for name, tc := range factCases() {
		t.Run(name, func(t *testing.T) {
			must.Do(t, r.ocsf()(t.Context(), tc.entries()))
			var events []map[string]any
			decoder := json.NewDecoder(strings.NewReader(r.bodies[len(r.bodies)-1]))
			decoder.UseNumber()
			must.Do(t, decoder.Decode(&events))
			delete(events[0], "unmapped")

			leaves := map[string]any{}
			flatten(leaves, "", events[0])
			wantAttributes(t, checkSchema(t, leaves), tc.ocsf)
		})
	}
}

// checkSchema checks an event against the rules of OCSF 1.5.0 (github.com/ocsf/ocsf-schema, branch v1.5.0)
// for the attributes that the export uses, and returns their values as text. Look up a new attribute in that
// schema before you add it here.
func checkSchema(t *testing.T, leaves map[string]any) map[string]string {
	t.Helper()
	numbers := strings.Fields(`category_uid class_uid activity_id type_uid severity_id status_id time count
		start_time end_time http_response.code`)
	texts := strings.Fields(`activity_name status_code status_detail metadata.version metadata.uid
		metadata.event_code metadata.product.name metadata.product.vendor_name actor.app_name actor.session.uid
		actor.user.uid actor.user.name actor.user.email_addr actor.user.credential_uid api.operation
		api.service.name api.request.uid src_endpoint.ip src_endpoint.name src_endpoint.subnet_uid
		resources.N.type resources.N.uid http_request.http_method http_request.url.hostname http_request.url.path`)

	got, index := map[string]string{}, regexp.MustCompile(`\.\d+\.`)
	for name, value := range leaves {
		allowed := texts
		if _, isNumber := value.(json.Number); isNumber {
			allowed = numbers
		}
		if !slices.Contains(allowed, index.ReplaceAllString(name, ".N.")) {
			t.Errorf("the schema has no attribute %s of type %T", name, value)
		}
		got[name] = fmt.Sprint(value)
	}

	for _, oneOf := range strings.Fields(`time metadata.product.name api.operation actor.user.name|actor.app_name
		src_endpoint.ip|src_endpoint.name`) {
		if !slices.ContainsFunc(strings.Split(oneOf, "|"), func(name string) bool { return got[name] != "" }) {
			t.Errorf("the required attribute %s is missing", oneOf)
		}
	}
	for name, values := range map[string]string{
		"metadata.version": "1.5.0", "category_uid": "6", "class_uid": "6003", "activity_id": "0 1 2 3 4 99",
		"severity_id": "0 1 2 3 4 5 6 99", "status_id": "0 1 2 99",
		"type_uid": fmt.Sprintf("6003%02s", got["activity_id"]),
	} {
		if !slices.Contains(strings.Fields(values), got[name]) {
			t.Errorf("%s is %q, want one of %s", name, got[name], values)
		}
	}

	if (got["activity_id"] == "99") != (got["activity_name"] != "") {
		t.Errorf("activity_id = %s with activity_name = %q, want a name if and only if the ID is 99",
			got["activity_id"], got["activity_name"])
	}
	if ip, found := got["src_endpoint.ip"]; found {
		if _, err := netip.ParseAddr(ip); err != nil || len(ip) > 40 {
			t.Errorf("src_endpoint.ip = %q, want a valid address of at most 40 characters; error: %v", ip, err)
		}
	}
	return got
}

type otlpValue struct {
	StringValue, IntValue string
	ArrayValue            struct{ Values []otlpValue }
}

func (v otlpValue) String() string {
	var items []string
	for _, item := range v.ArrayValue.Values {
		items = append(items, item.String())
	}
	return v.StringValue + v.IntValue + strings.Join(items, ",")
}

func TestEveryRecordKindMapsToOTLPLogRecord(t *testing.T) {
	t.Parallel()
	type logRecord struct {
		SeverityNumber int
		Attributes     []struct {
			Key   string
			Value otlpValue
		}
	}

	r := newReceiver(t, func(http.ResponseWriter, *http.Request, string) {})
	for name, tc := range factCases() {
		t.Run(name, func(t *testing.T) {
			must.Do(t, r.otlp(nil)(t.Context(), tc.entries()))
			var request struct {
				ResourceLogs []struct {
					ScopeLogs []struct{ LogRecords []logRecord }
				}
			}
			must.Do(t, json.Unmarshal([]byte(r.bodies[len(r.bodies)-1]), &request))
			record := request.ResourceLogs[0].ScopeLogs[0].LogRecords[0]

			got := map[string]string{}
			for _, a := range record.Attributes {
				got[a.Key] = a.Value.String()
			}
			wantAttributes(t, got, tc.otlp)
			if (record.SeverityNumber == 13) != tc.warning {
				t.Errorf("severity = %d, want warning severity (13) = %t", record.SeverityNumber, tc.warning)
			}
		})
	}
}

func TestEveryRecordKindGetsExpectedSyslogSeverity(t *testing.T) {
	t.Parallel()
	l, caFile := tlsServer(t, tls.NoClientCert)
	received := make(chan string, 1)
	go func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			text, _ := io.ReadAll(conn)
			conn.Close()
			received <- string(text)
		}
	}()

	send := export.New(export.Config{Syslog: l.Addr().String(), TLS: export.TLS{CAFile: caFile}}, nil, nil)
	for name, tc := range factCases() {
		must.Do(t, send(t.Context(), tc.entries()))
		if message := <-received; strings.Contains(message, " <108>1 ") != tc.warning {
			t.Errorf("%s: message = %.20q, want warning priority <108> = %t", name, message, tc.warning)
		}
	}
}
