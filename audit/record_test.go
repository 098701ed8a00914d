package audit_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
)

func testTime(sec int64) time.Time { return time.Unix(sec, 123456789).UTC() }

// fullRecord returns a record with every field set.
func fullRecord() audit.Record {
	return audit.Record{
		Kind: audit.KindDecision, Time: testTime(1_800_000_000), RequestID: "r-1", TraceID: "t-1", Route: "billing",
		Method: "GET", Host: "billing.example.com",
		Path: "/a b\"\\\n\x01ü\u2028", SourceIP: "203.0.113.7", Destination: "http://10.0.0.5:8080",
		Actor: audit.Actor{Subject: "okta/1", Email: "ana@example.com", SessionID: "s", ProvisioningKey: "k1",
			MintingProvisioningKey: "k2",
			MintingNode:            "n2", SigningKID: "n2.1", Groups: []string{"okta/a", "…+2"}, SignedInAt: testTime(3),
			CheckedAt: testTime(4)},
		Decision: audit.Deny, Reason: "no", Policies: []string{"a", "b"}, Manifest: "9f86",
		Revision: audit.Revision{Epoch: 1, Index: 42}, ViewAgeMS: 17,
		Node: "n1", Region: "eu-west", Status: 403, BytesIn: 1, BytesOut: 2, DurationMS: 1.25, UpstreamReceipt: "x",
		DecisionID: audit.ID{Node: "n1", Run: "0000000000000001", Seq: 7},
		Gap:        &audit.Span{Count: 3, Reason: "full", From: testTime(1), To: testTime(2), Route: "billing"},
		Refusals:   &audit.Span{Count: 4, Reason: "no session", From: testTime(3), To: testTime(4)},
		Detail:     map[string]string{"b": "2", "a": "1"},
	}
}

func TestRecordJSONRoundTrip(t *testing.T) {
	t.Parallel()
	for name, r := range map[string]audit.Record{
		"full":            fullRecord(),
		"least":           {Kind: audit.KindAdmin, Time: testTime(5)},
		"a part of actor": {Kind: audit.KindSignIn, Time: testTime(5), Actor: audit.Actor{SigningKID: "k"}},
		"zero":            {},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			body := r.AppendJSON(nil)
			got, err := audit.Decode(body)
			if err != nil {
				t.Fatalf("Decode failed: %v; input: %s", err, body)
			}
			if diff := cmp.Diff(r, got); diff != "" {
				t.Errorf("decoded record differs (-want +got):\n%s", diff)
			}

			var fromAppendJSON map[string]any
			if err := json.Unmarshal(body, &fromAppendJSON); err != nil {
				t.Errorf("AppendJSON produced invalid JSON: %v", err)
			}
			standard, err := json.Marshal(r)
			if err != nil {
				t.Fatal(err)
			}
			var fromMarshal map[string]any
			if err := json.Unmarshal(standard, &fromMarshal); err != nil {
				t.Fatal(err)
			}

			if diff := cmp.Diff(fromMarshal, fromAppendJSON); diff != "" {
				t.Errorf("fields differ (-json.Marshal +AppendJSON):\n%s", diff)
			}
		})
	}
}

func TestAppendJSONReplacesUnrepresentableValues(t *testing.T) {
	t.Parallel()
	r := audit.Record{Kind: "x\xff", DurationMS: math.NaN(), Time: time.Date(12000, 1, 1, 0, 0, 0, 0, time.UTC)}
	got, err := audit.Decode(r.AppendJSON(nil))
	if err != nil || got.DurationMS != 0 || !got.Time.IsZero() || got.Kind != "x\ufffd" {
		t.Errorf("Decode = %+v, %v; want a zero duration, a zero time and U+FFFD for the invalid byte in the kind",
			got, err)
	}
}

// Records are hashed byte for byte, so their encoding must never change. The encoder scans strings in
// 8-byte words, so the test tries every byte value at every position.
func TestAppendStringEncodesEveryByteTheSameAtAnyOffset(t *testing.T) {
	for c := range 256 {
		char := string([]byte{byte(c)})
		want := char
		switch {
		case c == '"' || c == '\\':
			want = `\` + char
		case c == '\n':
			want = `\n`
		case c < ' ' || c == 0x7f:
			want = fmt.Sprintf(`\u%04x`, c)
		case c >= utf8.RuneSelf:
			want = "\ufffd"
		}

		for length := 1; length <= 25; length++ {
			for at := range length {
				before, after := strings.Repeat("~", at), strings.Repeat(" ", length-at-1)
				if got := string(audit.AppendString(nil, before+char+after)); got != `"`+before+want+after+`"` {
					t.Fatalf("AppendString(%q) = %q, want the byte encoded as %q", before+char+after, got, want)
				}
			}
		}
	}
}

func TestEncodingAllocatesNothing(t *testing.T) {
	r, buf := fullRecord(), make([]byte, 0, 4096)
	r.Detail = map[string]string{"a": "1", "b": "2", "c": "3"}
	if n := testing.AllocsPerRun(10, func() { r.AppendJSON(buf) }); n != 0 {
		t.Errorf("a record with details takes %v allocations, want none", n)
	}
}

func TestClipTruncatesLargestRecordToMaxBodySize(t *testing.T) {
	t.Parallel()
	worst := strings.Repeat("\x01", 5_000)
	r := fullRecord()
	r.Kind, r.RequestID, r.TraceID, r.Route, r.Method, r.Host, r.Path = audit.Kind(worst), worst, worst,
		worst, worst, worst, worst
	r.SourceIP, r.Destination, r.Decision, r.Reason, r.Manifest, r.Node, r.Region = worst, worst, worst,
		worst, worst, worst, worst
	r.UpstreamReceipt, r.DecisionID.Node, r.DecisionID.Run = worst, worst, worst
	r.Actor = audit.Actor{Subject: worst, Email: worst, SessionID: worst, ProvisioningKey: worst,
		MintingProvisioningKey: worst, MintingNode: worst, SigningKID: worst, Groups: slices.Repeat([]string{worst}, 100)}
	r.Gap.Reason, r.Gap.Route, r.Refusals.Reason, r.Refusals.Route = worst, worst, worst, worst
	for i := range 100 {
		r.Policies = append(r.Policies, worst)
		r.Detail[worst[:100+i]] = worst
	}

	before := r.AppendJSON(nil)
	clipped := r.Clip()

	if body := clipped.AppendJSON(nil); len(body) > audit.MaxBody {
		t.Errorf("clipped record has %d bytes, want at most %d", len(body), audit.MaxBody)
	}
	if !bytes.Equal(before, r.AppendJSON(nil)) {
		t.Error("Clip changed the record that it was called on")
	}
	if !strings.HasSuffix(clipped.Path, "…+2952") {
		t.Errorf("clipped path ends in %q, want the suffix …+2952", clipped.Path[len(clipped.Path)-20:])
	}
}

func TestDecodeRejectsOversizedAndMalformedInput(t *testing.T) {
	t.Parallel()
	if _, err := audit.Decode(make([]byte, audit.MaxBody+1)); !fault.Is(err, fault.Invalid) {
		t.Errorf("Decode of an oversized record: got error %v, want Invalid", err)
	}
	if _, err := audit.Decode([]byte("{")); !fault.Is(err, fault.Invalid) {
		t.Errorf("Decode of malformed JSON: got error %v, want Invalid", err)
	}
}

func TestParseIDAcceptsValidAndRejectsMalformedIDs(t *testing.T) {
	t.Parallel()
	id := audit.ID{Node: "n1", Run: "r", Seq: 1 << 60}
	if got, err := audit.ParseID(id.String()); got != id || err != nil {
		t.Errorf("ParseID = %v, %v; want %v and no error", got, err, id)
	}

	for _, s := range []string{"", "n1", "n1/r", "n1/r/", "n1/r/-1", "/r/1", "n1//1", "n1/r/1/2"} {
		if id, err := audit.ParseID(s); !fault.Is(err, fault.Invalid) {
			t.Errorf("ParseID(%q) = %v, %v; want an Invalid error", s, id, err)
		}
	}
}

func FuzzRecordEncoding(f *testing.F) {
	f.Add("billing", "/p", "ana@example.com", "a\x00\"\\", int64(1), 1.5, uint64(3))
	f.Add("\xff", "\u2028", "é", "\n", int64(-1), math.Inf(1), uint64(0))

	f.Fuzz(func(t *testing.T, route, path, email, detail string, n int64, d float64, count uint64) {
		r := audit.Record{Kind: audit.KindOutcome, Time: testTime(n & 0xffffffff), Route: route, Path: path,
			Actor:     audit.Actor{Email: email},
			ViewAgeMS: n, DurationMS: d, Policies: []string{detail}, Detail: map[string]string{detail: path},
			Gap: &audit.Span{Count: count, Reason: detail}}
		body := r.AppendJSON(nil)
		if len(body) > audit.MaxBody {
			t.Skip("the record exceeds MaxBody; Clip prevents that in production and is tested separately")
		}

		got, err := audit.Decode(body)
		if err != nil {
			t.Fatalf("Decode failed: %v; input: %q", err, body)
		}

		if math.IsNaN(d) || math.IsInf(d, 0) {
			r.DurationMS = 0
		}
		for _, s := range []string{route, path, email, detail} {
			if !utf8.ValidString(s) {
				return // invalid UTF-8 need not round-trip; it only has to produce valid JSON
			}
		}
		if diff := cmp.Diff(r, got); diff != "" {
			t.Errorf("decoded record differs (-want +got):\n%s", diff)
		}
	})
}

func FuzzDecodeRecord(f *testing.F) {
	r := fullRecord()
	f.Add(r.AppendJSON(nil))
	f.Add([]byte(`{"revision":"1","time":"x"}`))
	f.Add([]byte(`{"decision_id":"a/b","detail":{"a":1}}`))

	r.Gap, r.Refusals, r.Detail, r.UpstreamReceipt = nil, nil, map[string]string{"a": "b"}, ""
	r.Path, r.Reason = "/", "r"
	f.Add(r.AppendJSON(nil))
	for _, odd := range []string{`{}`, `{"kind":"a"}x`, `{"kind":"a",}`, `{"Kind":"a"}`, `{"kind":"\u0061"}`,
		"{\"kind\":\"\xff\"}", "{\"kind\":\"\t\"}", `{"status":01}`, `{"status":1.0}`, `{"status":-1}`,
		`{"bytes_in":9223372036854775808}`, `{"duration_ms":1.}`, `{"duration_ms":1e2}`, `{"policies":[]}`,
		`{"policies":["a","b"],"policies":["c"]}`, `{"actor":{"email":"a"},"actor":{"subject":"b"}}`,
		`{"time":"2026-03-01T12:00:00+02:00"}`, `{"time":null}`, `{"revision":""}`, `{"kind":"a"`} {
		f.Add([]byte(odd))
	}

	f.Fuzz(func(t *testing.T, body []byte) {
		r, err := audit.Decode(body)
		var want audit.Record
		if wantErr := json.Unmarshal(body, &want); len(body) <= audit.MaxBody && (err == nil) != (wantErr == nil) {
			t.Fatalf("Decode(%q): got error %v, but encoding/json returns %v; want both to accept or both to reject",
				body, err, wantErr)
		}
		if err != nil {
			return
		}

		want.Content = r.Content // encoding/json does not decode this field
		if diff := cmp.Diff(want, r); diff != "" {
			t.Fatalf("decoding of %q differs (-encoding/json +Decode):\n%s", body, diff)
		}

		once := r.AppendJSON(nil)
		if len(once) > audit.MaxBody {
			return
		}
		again, err := audit.Decode(once)
		if err != nil {
			t.Fatalf("Decode rejected the output of AppendJSON %q: %v", once, err)
		}
		if twice := again.AppendJSON(nil); string(once) != string(twice) {
			t.Errorf("encoding is not deterministic: first %q, then %q", once, twice)
		}
	})
}

func BenchmarkRecordEncode(b *testing.B) {
	r := fullRecord()
	r.Gap, r.Refusals, r.Detail = nil, nil, nil
	buf := make([]byte, 0, 2048)
	b.ReportAllocs()
	for b.Loop() {
		buf = r.AppendJSON(buf[:0])
	}
	b.ReportMetric(float64(len(buf)), "bytes")
}
