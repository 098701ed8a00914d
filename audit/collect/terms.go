package collect

import (
	"cmp"
	"encoding/binary"
	"hash/crc32"
	"math"
	"net/http"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/internal/index"
	"github.com/iapmesh/iapmesh/internal/wire/scheme"
)

// Index terms. Each term starts with one of these bytes. If a term has several values, each is prefixed with
// its length. After changing a term, change termsVersion so that the index is rebuilt.
const (
	termAddress  = 'a' // a source address, as its length and bytes
	termPath     = 'b' // a hash of the path or of one of its ancestors; see addPath
	termChanged  = 'c' // a route changed by an apply
	termDecision = 'd'
	termEmail    = 'e' // the case-folded email address, then the subject
	termRefusal  = 'f' // refusals: their minute in 8 bytes, then route, region, caller and a count
	termRegion   = 'g'
	termServer   = 'h' // an SSH fleet server's name or host name
	termHost     = 'i' // the requested host, without its port
	termKeyUse   = 'j' // the caller's key, the activity (joined, refusedAtJoin or refusedCall) and a count
	termKind     = 'k'
	termLack     = 'l' // one bit of auditfacts.Lack
	termMention  = 'm' // another name that Filter.User matches, preceded by a mention prefix
	termNetwork  = 'n' // a source network, as a string
	// A termOpened term consists of a subject, a route, an account, a policy and an email address. Instead of
	// rows, the index stores when the policy last allowed that access, in Unix seconds.
	termOpened  = 'o'
	termKey     = 'p' // each key that the record refers to
	termRequest = 'q' // a hash of the request ID's prefix; different IDs may collide
	termRoute   = 'r' // route, decision, serving key, minting key, activity
	termSession = 's'
	termResult  = 't' // resultError or resultRateLimited
	termSubject = 'u' // subject, serving key, minting key, activity
	termDevice  = 'v' // the device, in lowercase
	termRevoked = 'w' // a session that was revoked
	termOther   = 'x' // a record that the index does not describe, so every search reads it
	termDeep    = 'z' // a path that has more than hashedDepth segments; see addPath

	termsVersion = "7"
	// maxTerm limits the length of a term. A record with a longer term is indexed only under termOther, so that
	// a compromised node cannot exhaust memory.
	maxTerm = 1024
)

// The values of termResult.
const (
	resultError       = "e"
	resultRateLimited = "r"
)

// Prefixes of termMention values.
const (
	mentionSubject = "s"
	mentionEmail   = "e" // followed by a case-folded email address
	mentionAccount = "a" // followed by the subject of a target whose email address is not in the record
)

// The activities that a record can count as for its provisioning keys.
const (
	noActivity      = ""
	decided         = "d"
	signedIn        = "s"
	refusedAtSignIn = "r"
	handedOn        = "h" // the sign-in host handed a user off to the route's host
	joined          = "j"
	refusedAtJoin   = "n"
	refusedCall     = "c" // the token was signed with the key, but was not accepted
)

func activityOf(r *audit.Record) string {
	switch {
	case r.Decision == audit.Deny && r.Actor.Subject == "": // the key did not grant access to anyone
		return noActivity
	case r.Kind == audit.KindDecision:
		return decided
	case r.Kind != audit.KindSignIn:
		return noActivity
	case r.Decision == audit.Deny:
		return refusedAtSignIn
	case r.Detail["by"] == "provider":
		return signedIn
	}
	return handedOn
}

// keyUseOf returns the activity that a record counts as for the key that its caller presented. It covers the
// cases that activityOf does not count.
func keyUseOf(r *audit.Record, facts *auditfacts.Facts) string {
	refused := facts.Result == auditfacts.Refused
	switch {
	case facts.CallerKey == "":
	case refused && r.Actor.Subject == "key/"+facts.CallerKey:
		return refusedAtJoin
	case r.Kind == audit.KindJoin:
		return joined
	case refused && r.Actor.Subject == "":
		return refusedCall
	}
	return noActivity
}

// termList is a reusable buffer for the terms of one record at a time.
type termList struct {
	terms [][]byte
	bytes []byte
	start int // offset of the term being built
}

func (l *termList) begin(field byte) *termList {
	l.start, l.bytes = len(l.bytes), append(l.bytes, field)
	return l
}

func (l *termList) end(term []byte) { l.bytes, l.terms = term, append(l.terms, term[l.start:]) }

// add adds a single-value term, unless the value is empty.
func (l *termList) add(field byte, value string) {
	if value != "" {
		l.end(append(l.begin(field).bytes, value...))
	}
}

// of returns the terms of a record. They are valid until the next call.
func (l *termList) of(r *audit.Record) [][]byte {
	l.terms, l.bytes = l.terms[:0], l.bytes[:0]
	facts := auditfacts.Of(r)
	who, activity := &r.Actor, activityOf(r)

	l.addKinds(r, &facts)
	l.add(termDecision, facts.Decision)
	l.add(termSession, facts.Session)
	l.add(termDevice, facts.Device)
	l.add(termRegion, r.Region)
	l.add(termHost, hostOf(r))
	l.addPath(r.Path)
	server, host := serverOf(r)
	l.add(termServer, server)
	if host != server {
		l.add(termServer, host)
	}

	var keys [4]string
	for _, key := range facts.Keys(keys[:0]) {
		l.add(termKey, key)
	}
	if use := keyUseOf(r, &facts); use != noActivity {
		times := strconv.FormatUint(max(facts.Refusals, 1), 10)
		l.end(appendValues(l.begin(termKeyUse).bytes, facts.CallerKey, use, times))
	}

	l.end(appendValues(l.begin(termRoute).bytes, facts.Route, facts.Decision, facts.ServingKey,
		facts.MintingKey, activity))
	if r.RequestID != "" {
		l.end(appendRequest(l.begin(termRequest).bytes, r.RequestID))
	}
	if facts.Subject != "" {
		l.end(appendValues(l.begin(termSubject).bytes, facts.Subject, facts.ServingKey, facts.MintingKey,
			activity))
	}
	if facts.Email != "" {
		l.end(append(appendEmail(l.begin(termEmail).bytes, facts.Email), facts.Subject...))
	}
	if facts.Source.IsSingleIP() {
		l.end(appendAddress(l.begin(termAddress).bytes, facts.Source))
	} else if facts.Source.IsValid() {
		l.add(termNetwork, facts.Source.String())
	}
	l.addTargets(r, &facts)

	if facts.Refusals > 0 {
		name := cmp.Or(facts.Email, facts.Subject, r.SourceIP)
		times := strconv.FormatUint(min(facts.Refusals, math.MaxUint32), 10)
		l.end(appendValues(appendMinute(l.begin(termRefusal).bytes, r.Time), facts.Route, r.Region, name, times))
	}
	if who.Subject != "" && r.Route != "" && isUse(r) {
		l.addUse(r)
	}
	return l.terms
}

// isUse reports whether a record shows that its actor used its route.
//
// For SSH and databases, that is the record that confirms a login. Older proxies confirm no logins, so their
// decision on the account counts instead. The tunnel never counts, because it is allowed before the login.
// Neither does a tunnel that is relayed to another node: its protocol is not recorded, and that node records
// its own decision.
func isUse(r *audit.Record) bool {
	switch {
	case r.Kind != audit.KindDecision || r.Decision != audit.Allow:
		return r.ConfirmsLogin()
	case r.Detail["account"] != "":
		return r.Detail[audit.DetailLogin] != audit.LoginPending
	}
	relayed := r.Method == http.MethodConnect && strings.HasPrefix(r.Destination, "node://")
	return !relayed && !scheme.Of(r.Destination).Gateway
}

// addUse adds a termOpened term for each policy that allowed a request.
func (l *termList) addUse(r *audit.Record) {
	account := r.Detail["account"]
	policies := r.Policies
	if len(policies) == 0 {
		policies = []string{""}
	}
	for _, id := range policies {
		l.end(appendValues(l.begin(termOpened).bytes, r.Actor.Subject, r.Route, account, id, r.Actor.Email))
	}
}

// addKinds adds the terms that classify a record.
func (l *termList) addKinds(r *audit.Record, facts *auditfacts.Facts) {
	l.add(termKind, string(kindOf(r)))
	if r.HasOutcome() {
		l.add(termKind, string(audit.KindOutcome))
	}
	if r.IsSearch() {
		l.add(termKind, string(Searches))
	}
	if facts.Change {
		l.add(termKind, string(auditfacts.KindChange))
	}

	if isError(r) {
		l.add(termResult, resultError)
	}
	if isRateLimited(r) {
		l.add(termResult, resultRateLimited)
	}
	for left := facts.Lacks; left != 0; left &= left - 1 {
		l.end(append(l.begin(termLack).bytes, byte(left&-left)))
	}
}

// addTargets adds the terms for the targets of an action.
func (l *termList) addTargets(r *audit.Record, facts *auditfacts.Facts) {
	l.add(termKey, facts.IssuedName)
	l.add(termRevoked, facts.TargetSession)
	for _, route := range facts.ChangedRoutes {
		l.add(termChanged, route)
	}

	if r.Actor.Subject != facts.Subject && r.Actor.Subject != "" {
		l.add(termMention, mentionSubject+r.Actor.Subject)
	}
	if facts.Target != "" {
		l.add(termMention, mentionSubject+facts.Target)
	}
	if facts.Lacks&auditfacts.LacksTargetEmail != 0 {
		l.add(termMention, mentionAccount+facts.Target)
	}
	for _, email := range facts.TargetEmails {
		l.add(termMention, mentionEmail+string(appendFolded(nil, email)))
	}
}

func appendValues(b []byte, values ...string) []byte {
	for _, v := range values {
		b = append(binary.AppendUvarint(b, uint64(len(v))), v...)
	}
	return b
}

// valuesOf decodes the values that appendValues wrote. The results alias b.
func valuesOf(b []byte) (values [5][]byte) {
	for i := range values {
		size, head := binary.Uvarint(b)
		if head <= 0 || size > uint64(len(b)-head) {
			break
		}
		values[i], b = b[head:head+int(size)], b[head+int(size):]
	}
	return values
}

func appendRequest(b []byte, id string) []byte {
	return binary.BigEndian.AppendUint32(b, crc32.ChecksumIEEE([]byte(id[:min(len(id), audit.ShortID)])))
}

// appendFolded appends the case-folded text, which is identical for all strings that strings.EqualFold
// considers equal.
func appendFolded(b []byte, text string) []byte {
	for _, r := range text {
		folded := r
		switch {
		case 'a' <= r && r <= 'z':
			folded -= 'a' - 'A'
		case r >= utf8.RuneSelf:
			for other := unicode.SimpleFold(r); other != r; other = unicode.SimpleFold(other) {
				folded = min(folded, other)
			}
		}
		b = utf8.AppendRune(b, folded)
	}
	return b
}

// appendEmail appends a case-folded email address and a terminator byte that cannot occur in it.
func appendEmail(b []byte, email string) []byte { return append(appendFolded(b, email), 0xff) }

// appendAddress appends the address length and the complete leading bytes that all addresses in a network
// share.
func appendAddress(b []byte, network netip.Prefix) []byte {
	address := network.Addr().AsSlice()
	return append(append(b, byte(len(address))), address[:network.Bits()/8]...)
}

func appendMinute(b []byte, t time.Time) []byte {
	return binary.BigEndian.AppendUint64(b, uint64(max(t.Unix(), 0)/60))
}

// secondOf converts a time to the Unix seconds that termOpened stores.
func secondOf(t time.Time) uint32 { return uint32(min(max(t.Unix(), 0), math.MaxUint32)) }

// probe matches a range of index terms.
type probe struct {
	index.Range
	accept func(term []byte) bool // if nil, every term in the range matches
	// inexact is set if other values can have the same term, so that the records must be read to decide.
	inexact bool
}

// clause matches the records that have a term matching any of its probes.
type clause []probe

func exactly(field byte, value string) probe {
	return probe{Range: index.Exactly(string(field) + value)}
}

// beginning returns a probe for the terms that start with the given values.
func beginning(field byte, values ...string) probe {
	return probe{Range: index.Prefix(string(appendValues([]byte{field}, values...)))}
}

// clauses translates the filter into index lookups. Every selected record matches all of the clauses. The
// converse also holds, except for the time range, inexact probes and filters for which needsRecords is true.
func (f *Filter) clauses() (all []clause) {
	add := func(wanted bool, probes ...probe) {
		if wanted {
			all = append(all, probes)
		}
	}

	if f.User != "" {
		add(true, f.userProbes()...)
	}
	add(f.Route != "", beginning(termRoute, f.Route), exactly(termChanged, f.Route))
	add(f.lacks != 0, lacking(f.lacks))
	add(f.server != "", exactly(termServer, f.server))
	add(f.host != "", exactly(termHost, f.host))
	add(f.Path != "", f.pathClause()...)
	add(f.device != "", exactly(termDevice, f.device))
	add(f.region != "", exactly(termRegion, f.region))
	add(f.errors, exactly(termResult, resultError))
	add(f.rateLimited, exactly(termResult, resultRateLimited))
	add(f.Decision != "", exactly(termDecision, f.Decision))
	add(f.Kind != "", exactly(termKind, string(f.Kind)))
	add(f.action != "", actionProbes(f.action)...)
	add(f.RequestID != "", requestProbe(f.RequestID))
	add(f.SessionID != "", sessionProbe(termSession, f.SessionID), sessionProbe(termRevoked, f.SessionID))
	add(len(f.Routes) > 0, append(oneOf(f.Routes, termRoute), oneOf(f.Routes, termChanged)...)...)
	add(len(f.ProvisioningKeys) > 0 && !f.ProvisioningKeys[""], oneOf(f.ProvisioningKeys, termKey)...)

	if f.Source.IsValid() {
		add(true, sourceProbes(f.Source)...)
	}
	if f.Text != "" && !f.searchesEvents() {
		all = append(all, anyOf(f.readings())...)
	}
	return all
}

// anyOf returns the clauses for the records that match any of the filters. For example, "a user, or both a
// host and a path" becomes the two clauses "the user or the host" and "the user or the path".
func anyOf(filters []Filter) []clause {
	all := []clause{nil}
	for _, f := range filters {
		var widened []clause
		for _, alternative := range f.clauses() {
			for _, c := range all {
				widened = append(widened, slices.Concat(c, alternative))
			}
		}
		all = widened
	}
	return all
}

func sourceProbes(source netip.Prefix) clause {
	addresses := index.Prefix(string(appendAddress([]byte{termAddress}, source)))
	return clause{{Range: addresses, accept: func(term []byte) bool {
		address, _ := netip.AddrFromSlice(term[2:])
		return source.Contains(address)
	}}, {Range: beginning(termNetwork).Range, accept: func(term []byte) bool {
		return source.Overlaps(auditfacts.ParseSource(string(term[1:])))
	}}}
}

func requestProbe(id string) probe {
	return probe{Range: index.Exactly(string(appendRequest([]byte{termRequest}, id))), inexact: true}
}

func (f *Filter) userProbes() clause {
	c := clause{beginning(termSubject, f.User), withEmail(f.User), exactly(termMention, mentionSubject+f.User),
		exactly(termMention, mentionEmail+string(appendFolded(nil, f.User)))}
	for _, subject := range f.accounts[f.User] {
		c = append(c, exactly(termMention, mentionAccount+subject))
	}
	return c
}

// actionProbes returns a clause for the kinds of record that can have an action. The index does not hold
// actions, but these kinds are rare. The action of any other record is its kind.
func actionProbes(action string) (c clause) {
	for _, kind := range []audit.Kind{audit.KindAdmin, audit.KindJoin, audit.KindRotation, audit.KindRevocation,
		audit.KindRefusals, audit.Kind(action)} {
		c = append(c, exactly(termKind, string(kind)))
	}
	return c
}

// withEmail returns a probe for the terms of an actor's email address. The rest of each term is a subject.
func withEmail(email string) probe {
	return probe{Range: index.Prefix(string(appendEmail([]byte{termEmail}, email)))}
}

func lacking(lack auditfacts.Lack) probe { return exactly(termLack, string([]byte{byte(lack)})) }

func sessionProbe(field byte, id string) probe {
	if len(id) < audit.ShortID {
		return exactly(field, id)
	}
	return probe{Range: index.Prefix(string(field) + id)}
}

// oneOf returns a clause that matches any of a set of routes or keys. It looks up a small set one by one, and
// scans all terms of the field for a large set.
func oneOf(names map[string]bool, field byte) (c clause) {
	one := func(key string) probe { return exactly(field, key) }
	nameOf := func(term []byte) string { return string(term[1:]) }
	if field == termRoute {
		one = func(route string) probe { return beginning(field, route) }
		nameOf = func(term []byte) string { return string(valuesOf(term[1:])[0]) }
	}
	if len(names) > maxRouteNeedles {
		named := func(term []byte) bool { return names[nameOf(term)] }
		return clause{{Range: beginning(field).Range, accept: named}}
	}
	for name, wanted := range names {
		if wanted {
			c = append(c, one(name))
		}
	}
	return c
}

// needsRecords reports whether the filter uses data that is not in the index, so that records must be read.
func (f *Filter) needsRecords() bool {
	return f.ProvisioningKeys[""] || f.searchesEvents() || f.FirstEvents || f.action != ""
}
