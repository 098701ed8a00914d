package audit

import (
	"encoding/binary"
	"maps"
	"math"
	"slices"
	"strconv"
	"time"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/internal/revision"
)

// AppendJSON appends the record's JSON encoding to b. The encoding is deterministic: fields are in struct
// order, Detail is sorted by key, times are in UTC, and there is no white space. Decoding it with
// encoding/json yields the same record, except that invalid UTF-8 becomes U+FFFD, and a non-finite number or
// a time outside the years 1 to 9999 becomes zero.
func (r *Record) AppendJSON(b []byte) []byte {
	b = append(b, `{"kind":`...)
	b = AppendString(b, string(r.Kind))
	b = appendTime(append(b, `,"time":`...), r.Time)
	b = appendField(b, `,"request_id":`, r.RequestID)
	b = appendField(b, `,"trace_id":`, r.TraceID)
	b = appendField(b, `,"route":`, r.Route)
	b = appendField(b, `,"method":`, r.Method)
	b = appendField(b, `,"host":`, r.Host)
	b = appendField(b, `,"path":`, r.Path)
	b = appendField(b, `,"source_ip":`, r.SourceIP)
	b = appendField(b, `,"destination":`, r.Destination)

	b = r.Actor.append(b)
	b = appendField(b, `,"decision":`, r.Decision)
	b = appendField(b, `,"reason":`, r.Reason)
	b = appendList(b, `,"policies":`, r.Policies)
	b = appendField(b, `,"manifest":`, r.Manifest)
	if !r.Revision.IsZero() {
		b = append(revision.Revision(r.Revision).AppendExact(append(b, `,"revision":"`...)), '"')
	}

	b = appendInt(b, `,"view_age_ms":`, r.ViewAgeMS)
	b = appendField(b, `,"node":`, r.Node)
	b = appendField(b, `,"region":`, r.Region)
	b = appendInt(b, `,"status":`, int64(r.Status))
	b = appendInt(b, `,"bytes_in":`, r.BytesIn)
	b = appendInt(b, `,"bytes_out":`, r.BytesOut)
	if r.DurationMS != 0 && !math.IsNaN(r.DurationMS) && !math.IsInf(r.DurationMS, 0) {
		b = strconv.AppendFloat(append(b, `,"duration_ms":`...), r.DurationMS, 'g', -1, 64)
	}
	b = appendField(b, `,"upstream_receipt":`, r.UpstreamReceipt)

	if !r.DecisionID.IsZero() {
		b = append(b, `,"decision_id":"`...)
		b = append(appendEscaped(b, r.DecisionID.Node), '/')
		b = append(appendEscaped(b, r.DecisionID.Run), '/')
		b = append(strconv.AppendUint(b, r.DecisionID.Seq, 10), '"')
	}

	if r.Gap != nil {
		b = r.Gap.append(append(b, `,"gap":`...))
	}
	if r.Refusals != nil {
		b = r.Refusals.append(append(b, `,"refusals":`...))
	}
	if len(r.Detail) > 0 {
		b = appendDetail(append(b, `,"detail":`...), r.Detail)
	}
	b = appendField(b, `,"content_sha256":`, r.ContentHash) // must be last; see Content
	return append(b, '}')
}

func (a *Actor) append(b []byte) []byte {
	before := len(b)
	b = append(b, `,"actor":`...)
	start := len(b)

	b = appendField(b, `,"subject":`, a.Subject)
	b = appendField(b, `,"email":`, a.Email)
	b = appendField(b, `,"session_id":`, a.SessionID)
	b = appendField(b, `,"provisioning_key":`, a.ProvisioningKey)
	b = appendField(b, `,"minting_provisioning_key":`, a.MintingProvisioningKey)
	b = appendField(b, `,"minting_node":`, a.MintingNode)
	b = appendField(b, `,"signing_kid":`, a.SigningKID)
	b = appendList(b, `,"groups":`, a.Groups)

	if !a.SignedInAt.IsZero() {
		b = appendTime(append(b, `,"signed_in_at":`...), a.SignedInAt)
	}
	if !a.CheckedAt.IsZero() {
		b = appendTime(append(b, `,"checked_at":`...), a.CheckedAt)
	}

	if len(b) == start {
		return b[:before]
	}
	b[start] = '{' // replace the leading comma
	return append(b, '}')
}

func (s *Span) append(b []byte) []byte {
	b = strconv.AppendUint(append(b, `{"count":`...), s.Count, 10)
	b = appendField(b, `,"reason":`, s.Reason)
	if !s.From.IsZero() {
		b = appendTime(append(b, `,"from":`...), s.From)
	}
	if !s.To.IsZero() {
		b = appendTime(append(b, `,"to":`...), s.To)
	}
	b = appendField(b, `,"route":`, s.Route)
	return append(b, '}')
}

func appendDetail(b []byte, detail map[string]string) []byte {
	keys := slices.AppendSeq(make([]string, 0, clipList), maps.Keys(detail)) // sized to stay on the stack
	slices.Sort(keys)
	before := byte('{')
	for _, k := range keys {
		b = AppendString(append(AppendString(append(b, before), k), ':'), detail[k])
		before = ','
	}
	return append(b, '}')
}

func appendField(b []byte, name, value string) []byte {
	if value == "" {
		return b
	}
	return AppendString(append(b, name...), value)
}

func appendList(b []byte, name string, values []string) []byte {
	if len(values) == 0 {
		return b
	}
	b = append(b, name...)
	before := byte('[')
	for _, v := range values {
		b = AppendString(append(b, before), v)
		before = ','
	}
	return append(b, ']')
}

func appendInt(b []byte, name string, value int64) []byte {
	if value == 0 {
		return b
	}
	return strconv.AppendInt(append(b, name...), value, 10)
}

func appendTime(b []byte, t time.Time) []byte {
	t = t.UTC()
	if y := t.Year(); y < 1 || y > 9999 {
		t = time.Time{}
	}
	b = append(b, '"')
	return append(t.AppendFormat(b, time.RFC3339Nano), '"')
}

// AppendString appends s to b as a JSON string, escaped the same way as in a record.
func AppendString(b []byte, s string) []byte {
	return append(appendEscaped(append(b, '"'), s), '"')
}

// appendEscaped appends s with the escapes that JSON requires. It does not escape U+2028 and U+2029, because
// records are never embedded in a script.
func appendEscaped(b []byte, s string) []byte {
	const hex = "0123456789abcdef"
	if needsNoEscape(s) {
		return append(b, s...)
	}
	for _, r := range s { // invalid UTF-8 becomes U+FFFD
		switch {
		case r == '"' || r == '\\':
			b = append(b, '\\', byte(r))
		case r == '\n':
			b = append(b, '\\', 'n')
		case r < ' ' || r == 0x7f:
			b = append(b, '\\', 'u', '0', '0', hex[r>>4], hex[r&0xf])
		default:
			b = utf8.AppendRune(b, r)
		}
	}
	return b
}

// needsNoEscape reports whether s contains only printable ASCII other than quotes and backslashes. It checks
// eight bytes at a time. Each term of the bitwise expression sets the top bit of some byte if the word
// contains the kind of character named in the term's comment.
func needsNoEscape(s string) bool {
	const each = 0x0101010101010101
	var found uint64
	for i := 0; i < len(s); i += 8 {
		w := uint64(each * 'a')
		if len(s) >= 8 {
			w = binary.LittleEndian.Uint64([]byte(s[min(i, len(s)-8):][:8]))
		} else {
			for _, c := range []byte(s) {
				w = w<<8 | uint64(c)
			}
		}
		found |= w | (w + each) | // a byte of 0x7f or higher
			(w - each*' ') | // a control character
			((w ^ each*'"') - each) | ((w ^ each*'\\') - each) // a quote or a backslash
	}
	return found&(each*0x80) == 0
}
