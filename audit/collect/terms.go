package collect

import (
	"cmp"
	"encoding/binary"
	"hash/crc32"
	"math"
	"net/netip"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/internal/index"
)

// The terms of the index. Each begins with one of these bytes. Where it has several values, each has its
// length before it. If a term changes, change termsVersion: the index is then built again.
const (
	termAddress  = 'a' // a source address: its length and bytes
	termDecision = 'd'
	termEmail    = 'e' // in one letter case
	termRefusal  = 'f' // a refused request: its minute in 8 bytes; route, region, who
	termRegion   = 'g'
	termServer   = 'h' // of an SSH fleet: its name, and its host name
	termKind     = 'k'
	termNetwork  = 'n' // a source that is a network, as text
	termOpened   = 'o' // subject, route; in place of rows it has the last second in which that was allowed
	termKey      = 'p' // the provisioning key of the serving node, and that of the minting node
	termRequest  = 'q' // a hash of the first characters of the request id: other ids may have it, too
	termRoute    = 'r' // route, decision, serving key, minting key, activity
	termSession  = 's'
	termResult   = 't' // resultError or resultRateLimited
	termSubject  = 'u' // subject, serving key, minting key, activity
	termDevice   = 'v' // in lower case
	termOther    = 'x' // a record that the index does not describe: every search reads it

	termsVersion = "3"
	// A record with a longer term has termOther alone. Else a stolen node could fill the memory.
	maxTerm = 1024
)

// The values of termResult.
const (
	resultError       = "e"
	resultRateLimited = "r"
)

// What a record counts as for its provisioning keys.
const (
	noActivity      = ""
	decided         = "d"
	signedIn        = "s"
	refusedAtSignIn = "r"
	handedOn        = "h" // the sign-in host hands a user on to the route's host
)

func activityOf(r *audit.Record) string {
	switch {
	case r.Decision == audit.Deny && r.Actor.Subject == "": // the key gave nobody access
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

// termList holds the terms of one record after the other.
type termList struct {
	terms [][]byte
	bytes []byte
	start int // of the term that is being made
}

func (l *termList) begin(field byte) *termList {
	l.start, l.bytes = len(l.bytes), append(l.bytes, field)
	return l
}

func (l *termList) end(term []byte) { l.bytes, l.terms = term, append(l.terms, term[l.start:]) }

// add adds a term of one value, unless that is empty.
func (l *termList) add(field byte, value string) {
	if value != "" {
		l.end(append(l.begin(field).bytes, value...))
	}
}

// of returns the terms of a record, each once. They hold until the next call.
func (l *termList) of(r *audit.Record) [][]byte {
	l.terms, l.bytes = l.terms[:0], l.bytes[:0]
	who, activity := &r.Actor, activityOf(r)
	l.add(termKind, string(kindOf(r)))
	if r.HasOutcome() {
		l.add(termKind, string(audit.KindOutcome))
	}
	if r.IsSearch() {
		l.add(termKind, string(Searches))
	}
	l.add(termDecision, r.Decision)
	l.add(termSession, who.SessionID)
	l.add(termDevice, deviceOf(r))
	l.add(termRegion, r.Region)
	if isError(r) {
		l.add(termResult, resultError)
	}
	if isRateLimited(r) {
		l.add(termResult, resultRateLimited)
	}
	server, host := serverOf(r)
	l.add(termServer, server)
	if host != server {
		l.add(termServer, host)
	}
	l.add(termKey, who.ProvisioningKey)
	if who.MintingProvisioningKey != who.ProvisioningKey {
		l.add(termKey, who.MintingProvisioningKey)
	}
	l.end(appendValues(l.begin(termRoute).bytes, r.Route, r.Decision, who.ProvisioningKey,
		who.MintingProvisioningKey, activity))
	if r.RequestID != "" {
		l.end(appendRequest(l.begin(termRequest).bytes, r.RequestID))
	}
	if who.Subject != "" {
		l.end(appendValues(l.begin(termSubject).bytes, who.Subject, who.ProvisioningKey,
			who.MintingProvisioningKey, activity))
	}
	if who.Email != "" {
		l.end(appendFolded(l.begin(termEmail).bytes, who.Email))
	}
	if source := networkOf(r.SourceIP); source.IsSingleIP() {
		l.end(appendAddress(l.begin(termAddress).bytes, source))
	} else if source.IsValid() {
		l.add(termNetwork, source.String())
	}
	switch {
	case r.Kind != audit.KindDecision:
	case r.Decision == audit.Allow && who.Subject != "" && r.Route != "":
		l.end(appendValues(l.begin(termOpened).bytes, who.Subject, r.Route))
	case r.Decision == audit.Deny:
		name := cmp.Or(who.Email, who.Subject, r.SourceIP)
		l.end(appendValues(appendMinute(l.begin(termRefusal).bytes, r.Time), r.Route, r.Region, name))
	}
	return l.terms
}

func appendValues(b []byte, values ...string) []byte {
	for _, v := range values {
		b = append(binary.AppendUvarint(b, uint64(len(v))), v...)
	}
	return b
}

// valuesOf reads the values that appendValues wrote. They lie in b.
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

// appendFolded appends the same for all texts that strings.EqualFold takes for equal.
func appendFolded(b []byte, text string) []byte {
	for _, r := range text {
		least := r
		switch {
		case 'a' <= r && r <= 'z':
			least -= 'a' - 'A'
		case r >= utf8.RuneSelf:
			for other := unicode.SimpleFold(r); other != r; other = unicode.SimpleFold(other) {
				least = min(least, other)
			}
		}
		b = utf8.AppendRune(b, least)
	}
	return b
}

// appendAddress appends the whole bytes that all addresses of a network share.
func appendAddress(b []byte, network netip.Prefix) []byte {
	address := network.Addr().AsSlice()
	return append(append(b, byte(len(address))), address[:network.Bits()/8]...)
}

func appendMinute(b []byte, t time.Time) []byte {
	return binary.BigEndian.AppendUint64(b, uint64(max(t.Unix(), 0)/60))
}

// secondOf is the number that termOpened has for a time.
func secondOf(t time.Time) uint32 { return uint32(min(max(t.Unix(), 0), math.MaxUint32)) }

// probe finds terms.
type probe struct {
	index.Range
	accept func(term []byte) bool // nil: all of the range
}

// clause finds the records that have a term of one of its probes.
type clause []probe

func exactly(field byte, value string) probe {
	return probe{Range: index.Exactly(string(field) + value)}
}

// beginning finds the terms that begin with these values.
func beginning(field byte, values ...string) probe {
	return probe{Range: index.Prefix(string(appendValues([]byte{field}, values...)))}
}

// clauses are what the index can tell of the filter: a selected record is found by each of them. The reverse
// holds, too, apart from the time, termRequest and needsRecords.
func (f *Filter) clauses() (all []clause) {
	add := func(wanted bool, probes ...probe) {
		if wanted {
			all = append(all, probes)
		}
	}
	add(f.User != "", beginning(termSubject, f.User), exactly(termEmail, string(appendFolded(nil, f.User))))
	add(f.Route != "", beginning(termRoute, f.Route))
	add(f.server != "", exactly(termServer, f.server))
	add(f.device != "", exactly(termDevice, f.device))
	add(f.region != "", exactly(termRegion, f.region))
	add(f.errors, exactly(termResult, resultError))
	add(f.rateLimited, exactly(termResult, resultRateLimited))
	add(f.Decision != "", exactly(termDecision, f.Decision))
	add(f.Kind != "", exactly(termKind, string(f.Kind)))
	add(f.RequestID != "", exactly(termRequest, string(appendRequest(nil, f.RequestID))))
	add(f.SessionID != "" && len(f.SessionID) < audit.ShortID, exactly(termSession, f.SessionID))
	add(len(f.SessionID) >= audit.ShortID, probe{Range: index.Prefix(string(termSession) + f.SessionID)})
	add(len(f.Routes) > 0, oneOf(f.Routes, termRoute)...)
	add(len(f.ProvisioningKeys) > 0 && !f.ProvisioningKeys[""], oneOf(f.ProvisioningKeys, termKey)...)
	if f.Source.IsValid() {
		add(true, probe{index.Prefix(string(appendAddress([]byte{termAddress}, f.Source))), func(term []byte) bool {
			address, _ := netip.AddrFromSlice(term[2:])
			return f.Source.Contains(address)
		}}, probe{beginning(termNetwork).Range, func(term []byte) bool {
			return f.Source.Overlaps(networkOf(string(term[1:])))
		}})
	}
	var text clause
	for _, reading := range f.readings() {
		for _, c := range reading.clauses() { // one at most
			text = append(text, c...)
		}
	}
	add(len(text) > 0 && !f.searchesEvents(), text...)
	return all
}

// oneOf finds the routes or the keys of a set: a few one by one, and many among all.
func oneOf(names map[string]bool, field byte) (c clause) {
	one := func(key string) probe { return exactly(field, key) }
	nameOf := func(term []byte) string { return string(term[1:]) }
	if field == termRoute {
		one = func(route string) probe { return beginning(field, route) }
		nameOf = func(term []byte) string { return string(valuesOf(term[1:])[0]) }
	}
	if len(names) > maxRouteNeedles {
		return clause{{beginning(field).Range, func(term []byte) bool { return names[nameOf(term)] }}}
	}
	for name, wanted := range names {
		if wanted {
			c = append(c, one(name))
		}
	}
	return c
}

// needsRecords reports whether the filter asks for what the index does not have.
func (f *Filter) needsRecords() bool {
	return f.Path != "" || f.Text != "" && f.Text[0] == '/' || f.ProvisioningKeys[""] || f.searchesEvents() ||
		f.FirstEvents
}
