package collect

import (
	"bytes"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Query limits.
const (
	maxNewest       = 100_000
	maxRoutes       = 10_000
	maxKeys         = 10_000
	maxRouteNeedles = 16 // searching for more routes costs as much as decoding the record
)

// Filter selects records. A zero field matches all records. Fields match the facts that a record reports,
// regardless of where the record stores them: for example, Source also matches joins, and Route also matches
// changes to the route.
type Filter struct {
	User             string // subject or email address of the actor or the target
	Route            string
	Routes           map[string]bool // matches any of these routes
	Decision         string          // audit.Allow or audit.Deny
	From, To         time.Time       // From ≤ time < To
	ProvisioningKeys map[string]bool // matches any of these provisioning or service key IDs
	Node             string
	// Kind is a record kind, or one of "change", Searches and Events. audit.KindOutcome does not match events.
	Kind          audit.Kind
	WithoutEvents bool
	FirstEvents   bool   // match only the first event of each request
	RequestID     string // a full ID, or a prefix of at least audit.ShortID characters
	SessionID     string // a full ID or a prefix, like RequestID
	Source        netip.Prefix
	Path          string // matches the path and everything below it; may be percent-encoded
	// Text matches anything that User, RequestID, SessionID, Source, Path, Route or ProvisioningKeys would
	// match, the records of the device or SSH fleet server with this name, and requests for this host or URL.
	// If Kind is Events, it matches statements and commands that contain the text, instead of the route.
	Text   string
	Limit  int  // 0 means no limit
	Newest bool // with Limit, return the newest records, still ordered oldest first
	Follow bool // keep streaming new records as they are stored

	server          string // Text interpreted as a server name, in lowercase
	host            string // Text interpreted as a host name, in lowercase
	withoutSearches bool
	device          string // AUTHORITY/ID, in lowercase
	region          string
	action          string // see auditfacts.Facts.Action
	errors          bool
	rateLimited     bool
	textKeys        []string            // IDs of the keys that Text refers to
	accounts        map[string][]string // the subjects for User and Text, if those are email addresses
	lacks           auditfacts.Lack     // match only records that lack this fact
}

func filterOf(req *iapmeshv1.QueryRequest) (Filter, error) {
	f := Filter{
		User: req.GetUser(), Route: req.GetRoute(), Decision: req.GetDecision(), Node: req.GetNode(),
		Kind: audit.Kind(req.GetKind()), RequestID: req.GetRequestId(), SessionID: req.GetSessionId(),
		Path: req.GetPath(), Text: strings.TrimSpace(req.GetText()),
		Limit: int(req.GetLimit()), Newest: req.GetNewest(), Follow: req.GetFollow(),
		FirstEvents: req.GetFirstEvents(),

		device: strings.ToLower(req.GetDevice()), region: req.GetRegion(), action: req.GetAction(),
		errors: req.GetErrors(), rateLimited: req.GetRateLimited(), textKeys: req.GetTextKeys(),
	}
	f.WithoutEvents = f.Kind == "" && f.action == "" // one request can have thousands of events
	if text := req.GetSourceAddress(); text != "" {
		if f.Source = auditfacts.ParseSource(text); !f.Source.IsValid() {
			return f, fault.New(fault.Invalid, "source address %.60q: expected an IP address, or a network such "+
				"as 10.0.0.0/8", text)
		}
	}

	switch {
	case f.Newest && f.Limit > maxNewest:
		return f, fault.New(fault.Invalid, "query: limit %d is too high: at most %d", f.Limit, maxNewest)
	case len(req.GetRoutes()) > maxRoutes:
		return f, fault.New(fault.Invalid, "query: too many routes (%d; the "+
			"limit is %d)", len(req.GetRoutes()), maxRoutes)
	case len(req.GetProvisioningKeys()) > maxKeys || len(f.textKeys) > maxKeys:
		return f, fault.New(fault.Invalid, "query: too many keys: the limit is %d", maxKeys)
	case slices.Contains(req.GetProvisioningKeys(), "") || slices.Contains(f.textKeys, ""):
		return f, fault.New(fault.Invalid, "query: the ID of a key is empty")
	case f.Path != "" && f.Path[0] != '/':
		return f, fault.New(fault.Invalid, "path %.60q: must begin with /", f.Path)
	}

	f.Routes, f.ProvisioningKeys = setOf(req.GetRoutes()), setOf(req.GetProvisioningKeys())
	if key := req.GetProvisioningKey(); key != "" {
		f.ProvisioningKeys[key] = true
	}
	if t := req.GetFrom(); t != nil {
		f.From = t.AsTime()
	}
	if t := req.GetTo(); t != nil {
		f.To = t.AsTime()
	}

	// Every query adds a record, which must not change the results of the next query. The exception is a query
	// for a single instant: verifiers use it to check that no stored record is hidden.
	oneInstant := f.To.Sub(f.From) == time.Nanosecond
	f.withoutSearches = (f.Kind == "" || f.Kind == audit.KindAdmin) && !oneInstant && f.action == ""

	return f, nil
}

func setOf(values []string) map[string]bool {
	set := make(map[string]bool, len(values))
	for _, value := range values {
		set[value] = true
	}
	return set
}

// readings returns a filter for each possible interpretation of Text.
func (f *Filter) readings() []Filter {
	switch network := auditfacts.ParseSource(f.Text); {
	case f.Text == "":
		return nil
	case network.IsValid():
		return []Filter{{Source: network}}
	case f.Text[0] == '/':
		return []Filter{{Path: f.Text}}
	}

	keys := setOf(f.textKeys)
	keys[f.Text] = true
	lower := strings.ToLower(f.Text)
	all := []Filter{{User: f.Text, accounts: f.accounts}, {RequestID: f.Text}, {SessionID: f.Text},
		{ProvisioningKeys: keys}, {server: lower}, {device: lower}}
	if !f.searchesEvents() { // a table often has the same name as its route
		all = append(all, Filter{Route: lower})
	}
	if host, path := f.textAsURL(); host != "" {
		all = append(all, Filter{host: host, Path: path})
	}
	return all
}

// requestText matches a request as a table row or a browser shows it, such as "GET wiki.example.com/a" or
// "https://wiki.example.com:8443/a?b". The host needs a dot, which distinguishes it from a name or an ID.
var requestText = lazy.MustCompile( // read-only
	`^(?:[A-Z]+ +)?(?:https?://)?([\w-]+(?:\.[\w-]+)+)(?::\d+)?(?:(/[^?#]*)(?:[?#].*)?)?$`)

// textAsURL returns the host and path that Text names. The host is empty if Text is not a host or URL.
func (f *Filter) textAsURL() (host, path string) {
	parts := requestText.FindStringSubmatch(f.Text)
	if parts == nil || auditfacts.ParseSource(f.Text).IsValid() {
		return "", ""
	}
	return strings.ToLower(parts[1]), parts[2]
}

// hostOf returns the host that a record's request was sent to, without the port.
func hostOf(r *audit.Record) string {
	name, _, _ := strings.Cut(r.Host, ":")
	return name
}

// deviceWord occurs in every record of a request from a device.
const deviceWord = `device"`

func isError(r *audit.Record) bool { return r.Status >= 500 }

// isRateLimited reports whether r is a refusal by a route's rate limit, or a count of such refusals. The
// status is not a reliable indicator: applications also send 429, and gRPC clients and some ingresses get a
// different status.
func isRateLimited(r *audit.Record) bool {
	if r.Refusals != nil {
		return r.Refusals.Reason == "rate_limited"
	}
	return r.Decision == audit.Deny && r.Cause() == diag.CauseRateLimited
}

// serverOf returns the name and host name of the SSH fleet server that a record is about. Both are empty for
// any other record.
func serverOf(r *audit.Record) (name, host string) {
	name = r.Detail["server"]
	if name == "" {
		return "", ""
	}
	return name, hostOf(r)
}

func isAtServer(r *audit.Record, server string) bool {
	name, host := serverOf(r)
	return server == name || server == host
}

// selector applies a filter to records. The zero value selects all records.
type selector struct {
	filter  Filter
	needles []needle
	text    []Filter // the interpretations of Filter.Text, one of which must match; empty if there is no Text
	words   words    // normalized Filter.Text; events that contain it also match

	covered *coverage // set if the search follows new records; may be nil
}

func newSelector(f Filter) selector {
	s := selector{filter: f, needles: f.needles(), text: f.readings()}
	if f.searchesEvents() {
		s.words = wordsOf(f.Text)
	}
	return s
}

// maySelect is a prefilter that is cheaper than decoding. It returns false for most records that would not be
// selected.
func (s *selector) maySelect(body []byte) bool {
	return !s.filter.tooOld(body) &&
		(containsAll(body, s.needles) && s.filter.mayNameKey(body) || !auditfacts.IsLiteral(body))
}

func (s *selector) selects(r *audit.Record) bool {
	facts := auditfacts.Of(r)
	if !s.filter.matches(r, &facts) {
		return false
	}

	for i := range s.text {
		if s.text[i].matches(r, &facts) {
			return true
		}
	}
	return len(s.text) == 0 || s.words.isIn(r)
}

// matches reports whether a record matches all fields except Text.
func (f *Filter) matches(r *audit.Record, facts *auditfacts.Facts) bool {
	return (f.User == "" || f.matchesUser(r, facts)) &&
		(f.Route == "" || facts.Route == f.Route || slices.Contains(facts.ChangedRoutes, f.Route)) &&
		(len(f.Routes) == 0 || f.Routes[facts.Route] || hasAny(f.Routes, facts.ChangedRoutes...)) &&
		(f.server == "" || isAtServer(r, f.server)) &&
		(f.host == "" || hostOf(r) == f.host) &&
		(f.device == "" || facts.Device == f.device) &&
		(f.region == "" || r.Region == f.region) &&
		(f.action == "" || facts.Action == f.action) &&
		(!f.errors || isError(r)) &&
		(!f.rateLimited || isRateLimited(r)) &&
		(f.lacks == 0 || facts.Lacks&f.lacks != 0) &&
		(f.Decision == "" || facts.Decision == f.Decision) &&
		(f.From.IsZero() || !r.Time.Before(f.From)) &&
		(f.To.IsZero() || r.Time.Before(f.To)) &&
		(len(f.ProvisioningKeys) == 0 || f.matchesKey(facts)) &&
		(f.Kind == "" || kindOf(r) == f.Kind || f.Kind == audit.KindOutcome && r.HasOutcome() ||
			f.Kind == Searches && r.IsSearch() || f.Kind == auditfacts.KindChange && facts.Change) &&
		(!f.withoutSearches || !r.IsSearch()) &&
		(!f.WithoutEvents || !r.IsEvent()) &&
		(!f.FirstEvents || !r.IsEvent() || r.Detail[audit.DetailPiece] == "1") &&
		(beginsID(r.RequestID, f.RequestID) || readsRequest(r, f.RequestID)) &&
		(beginsID(facts.Session, f.SessionID) || beginsID(facts.TargetSession, f.SessionID)) &&
		// A refusal count has a network as its source, so test for overlap.
		(!f.Source.IsValid() || f.Source.Overlaps(facts.Source)) &&
		(f.Path == "" || f.matchesPath(r.Path))
}

// matchesUser reports whether a record matches f.User. It also compares the subject exactly as stored,
// because verifiers search for that value.
func (f *Filter) matchesUser(r *audit.Record, facts *auditfacts.Facts) bool {
	isUser := func(email string) bool { return strings.EqualFold(email, f.User) }

	return facts.Subject == f.User || r.Actor.Subject == f.User || isUser(facts.Email) ||
		facts.Target == f.User || slices.ContainsFunc(facts.TargetEmails, isUser) ||
		facts.Lacks&auditfacts.LacksTargetEmail != 0 && slices.Contains(f.accounts[f.User], facts.Target)
}

func (f *Filter) matchesKey(facts *auditfacts.Facts) bool {
	keys := f.ProvisioningKeys
	return keys[facts.ServingKey] || keys[facts.MintingKey] ||
		hasAny(keys, facts.CallerKey, facts.IssuedName) || hasAny(keys, facts.TargetKeys...)
}

// hasAny reports whether the set contains any of the non-empty values.
func hasAny(set map[string]bool, values ...string) bool {
	return slices.ContainsFunc(values, func(value string) bool { return value != "" && set[value] })
}

func beginsID(id, asked string) bool {
	return asked == "" || id == asked || len(asked) >= audit.ShortID && strings.HasPrefix(id, asked)
}

// needle is a set of byte strings used to prefilter records, which is far cheaper than decoding them. The
// JSON of every selected record contains one of the strings, provided that auditfacts.IsLiteral is true for
// the record.
type needle [][]byte

// needleOf returns a needle that matches JSON strings starting with any of the texts. It returns nil if a
// text has more than one possible encoding.
func needleOf(texts ...string) (n needle) {
	for _, text := range texts {
		quoted := audit.AppendString(nil, text)
		if text == "" || bytes.ContainsAny(quoted, "\\\ufffd") {
			return nil
		}
		n = append(n, quoted[:len(quoted)-1])
	}
	return n
}

// userNeedle is like needleOf for a string that may be an email address. A record may spell the address in
// any case, so only the @ can be matched.
func userNeedle(text string) needle {
	if strings.Contains(text, "@") {
		return needle{[]byte("@")}
	}
	return needleOf(text)
}

// textNeedle is like userNeedle for a string that may also be a server name, which records store in
// lowercase.
func textNeedle(text string) needle {
	lower := strings.ToLower(text)
	if lower == text || strings.Contains(text, "@") {
		return userNeedle(shortened(text))
	}
	return needleOf(text, lower)
}

func (f *Filter) needles() []needle {
	all := []needle{userNeedle(f.User), needleOf(f.Route), needleOf(f.Decision),
		needleOf(shortened(f.RequestID)), needleOf(f.SessionID), f.pathNeedle()}
	switch f.Kind {
	// No needle, because records stored with another kind can also match.
	case audit.KindForged, audit.KindOutcome:
	case Searches:
		all = append(all, needleOf(string(audit.KindAdmin)))
	default:
		all = append(all, needleOf(string(f.Kind)))
	}

	if f.device != "" {
		all = append(all, needle{[]byte(deviceWord)})
	}
	// Look for events, the only records that both satisfy auditfacts.IsLiteral and can lack a fact.
	if f.lacks != 0 {
		all = append(all, needleOf(audit.DetailEvent))
	}
	if f.errors {
		all = append(all, needle{[]byte(`"status"`)})
	}
	if f.FirstEvents && f.Kind == Events {
		all = append(all, needle{[]byte(`"` + audit.DetailPiece + `":"1"`)})
	}
	if len(f.Routes) <= maxRouteNeedles {
		all = append(all, needleOf(slices.Collect(maps.Keys(f.Routes))...))
	}

	switch readings := f.readings(); {
	case f.searchesEvents(): // event text matches case-insensitively
	case len(f.textKeys) > 0: // records contain a key's ID, not its name
	case len(readings) == 1:
		all = append(all, readings[0].needles()...)
	default:
		text := textNeedle(f.Text)
		if text != nil && strings.Contains(f.Text, "/") { // a record may spell a device in any case
			text = append(text, []byte(deviceWord))
		}
		if host, _ := f.textAsURL(); text != nil && host != "" {
			text = append(text, needleOf(host)...)
		}
		all = append(all, text)
	}
	return slices.DeleteFunc(all, func(n needle) bool { return n == nil })
}

func containsAll(body []byte, needles []needle) bool {
	for _, n := range needles {
		if !slices.ContainsFunc(n, func(text []byte) bool { return bytes.Contains(body, text) }) {
			return false
		}
	}
	return true
}

// tooOld reports whether a record's raw timestamp is before From. This is safe because clock correction only
// moves timestamps earlier.
func (f *Filter) tooOld(body []byte) bool {
	if f.From.IsZero() {
		return false
	}
	at, ok := writtenTime(body)
	return ok && at.Before(f.From)
}

// tooNew reports whether a record's raw timestamp is at or after To.
func (f *Filter) tooNew(body []byte) bool {
	if f.To.IsZero() {
		return false
	}
	at, ok := writtenTime(body)
	return ok && !at.Before(f.To)
}

// writtenTime extracts a record's timestamp from the position at which Record.AppendJSON writes it. This is
// far cheaper than decoding the record.
func writtenTime(body []byte) (at time.Time, ok bool) {
	_, rest, _ := bytes.Cut(body[:min(len(body), 80)], []byte(`","time":`))
	text, _, _ := bytes.Cut(rest, []byte(","))
	ok = len(text) > 0 && text[0] == '"' && at.UnmarshalJSON(text) == nil
	return at, ok
}

// showsTime reports whether tooOld and tooNew can extract the record's timestamp.
func showsTime(body []byte) bool {
	_, ok := writtenTime(body)
	return ok
}

// keyField is the common suffix of the two JSON fields that hold a provisioning key, up to the start of the
// value. It cannot occur inside a string, where the quotes would be escaped.
var keyField = []byte(`provisioning_key":"`)

// mayNameKey reports whether a record may contain one of the filter's provisioning keys. It is far cheaper
// than decoding the record.
func (f *Filter) mayNameKey(body []byte) bool {
	for len(f.ProvisioningKeys) > 0 {
		at := bytes.Index(body, keyField)
		if at < 0 {
			return false
		}
		body = body[at+len(keyField):]
		key, _, _ := bytes.Cut(body, []byte(`"`))
		if f.ProvisioningKeys[string(key)] || bytes.IndexByte(key, '\\') >= 0 {
			return true
		}
	}
	return true
}
