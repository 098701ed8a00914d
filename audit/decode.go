package audit

import (
	"strconv"
	"strings"
	"time"
	"unicode/utf8"
)

// decodePlain is the fast path for decoding records. It handles the common case, the output of AppendJSON
// without escapes, at a fraction of the cost of encoding/json. It returns false for any other input, so only
// encoding/json decides whether a record is valid. FuzzDecodeRecord checks that the two decoders agree.
func decodePlain(body []byte) (r Record, ok bool) {
	d := plainDecoder{rest: string(body)}
	if strings.IndexByte(d.rest, '\\') >= 0 || hasControl(body) || !utf8.Valid(body) {
		return r, false
	}
	for more := d.open('{'); more; more = d.more('}') {
		d.recordField(&r)
	}
	return r, !d.failed && d.rest == ""
}

func hasControl(b []byte) bool {
	for _, c := range b {
		if c < ' ' {
			return true
		}
	}
	return false
}

// plainDecoder reads JSON that has no escapes and no white space.
type plainDecoder struct {
	rest   string
	failed bool
}

func (d *plainDecoder) recordField(r *Record) {
	switch d.name() {
	case "kind":
		r.Kind = Kind(d.text())
	case "time":
		r.Time = d.time()
	case "request_id":
		r.RequestID = d.text()
	case "trace_id":
		r.TraceID = d.text()
	case "route":
		r.Route = d.text()
	case "method":
		r.Method = d.text()
	case "host":
		r.Host = d.text()
	case "path":
		r.Path = d.text()
	case "source_ip":
		r.SourceIP = d.text()
	case "destination":
		r.Destination = d.text()
	case "actor":
		for more := d.open('{'); more; more = d.more('}') {
			d.actorField(&r.Actor)
		}
	case "decision":
		r.Decision = d.text()
	case "reason":
		r.Reason = d.text()
	case "policies":
		r.Policies = d.list()
	case "manifest":
		r.Manifest = d.text()
	case "revision":
		d.require(r.Revision.UnmarshalText([]byte(d.text())) == nil)
	case "view_age_ms":
		r.ViewAgeMS = d.integer(64)
	case "node":
		r.Node = d.text()
	case "region":
		r.Region = d.text()
	case "status":
		r.Status = int(d.integer(0))
	case "bytes_in":
		r.BytesIn = d.integer(64)
	case "bytes_out":
		r.BytesOut = d.integer(64)
	case "duration_ms":
		var err error
		r.DurationMS, err = strconv.ParseFloat(d.number(), 64)
		d.require(err == nil)
	case "decision_id":
		d.require(r.DecisionID.UnmarshalText([]byte(d.text())) == nil)
	case "content_sha256":
		r.ContentHash = d.text()
	case "detail":
		d.require(r.Detail == nil)
		r.Detail = map[string]string{}
		for more := d.open('{'); more; more = d.more('}') {
			name := d.name()
			r.Detail[name] = d.text()
		}
	default:
		d.failed = true
	}
}

func (d *plainDecoder) actorField(a *Actor) {
	switch d.name() {
	case "subject":
		a.Subject = d.text()
	case "email":
		a.Email = d.text()
	case "session_id":
		a.SessionID = d.text()
	case "provisioning_key":
		a.ProvisioningKey = d.text()
	case "minting_provisioning_key":
		a.MintingProvisioningKey = d.text()
	case "minting_node":
		a.MintingNode = d.text()
	case "signing_kid":
		a.SigningKID = d.text()
	case "groups":
		a.Groups = d.list()
	case "signed_in_at":
		a.SignedInAt = d.time()
	case "checked_at":
		a.CheckedAt = d.time()
	default:
		d.failed = true
	}
}

func (d *plainDecoder) require(ok bool) bool {
	d.failed = d.failed || !ok
	return !d.failed
}

// take consumes the next byte if it is c, and reports whether it did.
func (d *plainDecoder) take(c byte) bool {
	if d.rest == "" || d.rest[0] != c {
		return false
	}
	d.rest = d.rest[1:]
	return true
}

func (d *plainDecoder) open(c byte) bool { return d.require(d.take(c)) }

// more reports whether another element follows before the end of an object or a list.
func (d *plainDecoder) more(end byte) bool { return !d.take(end) && d.require(d.take(',')) }

func (d *plainDecoder) name() string {
	name := d.text()
	d.require(d.take(':'))
	return name
}

func (d *plainDecoder) text() string {
	d.require(d.take('"'))
	end := strings.IndexByte(d.rest, '"')
	if !d.require(end >= 0) {
		return ""
	}
	text := d.rest[:end]
	d.rest = d.rest[end+1:]
	return text
}

func (d *plainDecoder) list() (all []string) {
	for more := d.open('['); more; more = d.more(']') {
		all = append(all, d.text())
	}
	return all
}

func (d *plainDecoder) time() (t time.Time) {
	d.require(t.UnmarshalText([]byte(d.text())) == nil)
	return t
}

// number reads an unsigned decimal number with an optional fraction.
func (d *plainDecoder) number() string {
	from := d.rest
	whole := d.digits()
	d.require(whole == 1 || whole > 1 && from[0] != '0')
	if d.take('.') {
		d.require(d.digits() > 0)
	}
	return from[:len(from)-len(d.rest)]
}

func (d *plainDecoder) digits() (n int) {
	for n < len(d.rest) && '0' <= d.rest[n] && d.rest[n] <= '9' {
		n++
	}
	d.rest = d.rest[n:]
	return n
}

func (d *plainDecoder) integer(bits int) int64 {
	n, err := strconv.ParseInt(d.number(), 10, bits)
	d.require(err == nil)
	return n
}
