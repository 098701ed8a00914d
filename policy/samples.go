package policy

import (
	"iter"
	"math"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/cedar-policy/cedar-go/types"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// change sets one property of a request to a sample value.
type change func(*Request)

// property is a part of a request, with the values that a search tries for it.
//
// These samples are the only source of requests for apply, diff and policy tests. They must be complete for
// simple terms, which compare with a single literal: if any value satisfies a set of simple terms, some
// sample must too. Rejections and proofs depend on this. See [search.weaken] and [walk.inexactTerm].
type property struct {
	reads   needs
	samples func(*search, clues) iter.Seq[change]
}

// properties returns the properties in the order in which they are assigned. A property's samples may depend
// on the earlier properties.
func properties() []property {
	return []property{
		{readsCaller, (*search).callers}, {needHost, (*search).hosts}, {needPath | needUnder, (*search).paths},
		{needMethod, (*search).methods}, {needTool, (*search).tools}, {needAccount, (*search).accounts},
		{needIP, (*search).addresses}, {needTime, (*search).times},
		{needAMR | needAuthAge | needMFAAge, (*search).signIns}, {needACR, (*search).classes},
		{needDevices, (*search).devices}, {needRegion, (*search).regions}, {needKeyringAge, (*search).viewAges},
	}
}

// unnamed represents every name that appears in no rule.
const unnamed = "x7q-other"

// clues holds the values that the terms of a search mention for one property.
type clues struct {
	limits   []types.Value     // all literals
	texts    []string          // strings that a request may need to match
	entities []types.EntityUID // entities that a request may need to match
	patterns []string          // patterns that a request may need to match
	simple   bool              // every term compares an attribute with one literal or pattern

	// The following fields are set only in a walk.
	cedar     bool             // some terms come from Cedar rather than short-form rules
	respelled []string         // the paths that are also compared in other spellings
	zones     []*time.Location // time zones of the schedules on all sides
	tests     []*nameTests     // tests of the tool, the account or the host
}

func (x *search) cluesFor(reads needs, terms []*term) clues {
	c := clues{simple: true}
	for _, t := range terms {
		if t.reads&reads == 0 {
			continue
		}

		c.limits, c.simple = append(c.limits, t.literals...), c.simple && t.attribute != ""
		if t.negated && t.attribute != "" && !x.complete {
			continue
		}

		c.patterns = append(c.patterns, t.patterns...)
		// Add the route's accounts as samples, to satisfy comparisons such as context.account == principal.email.
		if t.reads&needAccount != 0 && reads != needAccount {
			c.texts = append(c.texts, x.at.Accounts...)
		}

		values := t.literals
		if t.reads&readsRoute != 0 {
			values = slices.AppendSeq(slices.Clone(values), x.at.entity.Tags.Values())
		}
		for _, value := range values {
			switch v := value.(type) {
			case types.String:
				c.texts = append(c.texts, string(v))
			case types.EntityUID:
				c.entities = append(c.entities, v)
			}
		}
	}
	return c
}

// names returns c.texts, plus names that match the patterns, made by substituting each filler for the
// wildcards. To match several patterns at once, it also prepends each name to the patterns that start with a
// wildcard.
func (c clues) names(fillers ...string) []string {
	names := slices.Clone(c.texts)
	for _, filler := range fillers {
		begin := len(names)
		for _, p := range c.patterns {
			names = append(names, strings.ReplaceAll(p, wildcard, filler))
		}
		heads := slices.Concat(c.texts, names[begin:])
		for _, p := range c.patterns {
			for i := 0; i < len(heads) && len(names) < maxCases && strings.HasPrefix(p, wildcard); i++ {
				names = append(names, heads[i]+strings.ReplaceAll(p, wildcard, filler))
			}
		}
	}
	return names
}

// maxSubsets is the maximum number of names for which subsets returns all combinations.
const maxSubsets = 6

// subsets returns the empty set and each single name. That is enough for short-form rules, which match any
// name in a list. If combined is true, it also returns every combination of the first maxSubsets names, and
// the set of all names.
func subsets(names []string, combined bool) [][]string {
	out := slices.AppendSeq([][]string{nil}, slices.Chunk(names, 1))
	if !combined {
		return out
	}

	first := names[:min(len(names), maxSubsets)]
	for mask := range uint(1) << len(first) {
		var subset []string
		for i, name := range first {
			if mask&(1<<i) != 0 {
				subset = append(subset, name)
			}
		}
		if len(subset) > 1 {
			out = append(out, subset)
		}
	}
	if len(names) > len(first) {
		out = append(out, names)
	}
	return out
}

// sampled yields a change for each value that fits accepts. A nil fits accepts every value.
func sampled[T any](values []T, fits func(T) bool, set func(*Request, T)) iter.Seq[change] {
	return func(yield func(change) bool) {
		for _, v := range values {
			if (fits == nil || fits(v)) && !yield(func(r *Request) { set(r, v) }) {
				return
			}
		}
	}
}

func (x *search) times(c clues) iter.Seq[change] {
	anchors := []time.Time{x.start()}
	for _, limit := range c.limits {
		if v, ok := limit.(types.Datetime); ok {
			at := v.Time()
			anchors = append(anchors, at.Add(-time.Millisecond), at, at.Add(time.Millisecond))
		}
	}

	schedules, all := x.set.schedulesIn(c), slices.Clone(anchors)
	for _, from := range anchors {
		for _, week := range append([]time.Time{from}, clockChanges(c.zones, from)...) {
			all = append(all, week)
			for _, s := range schedules {
				all = append(all, s.changes(week)...)
			}
		}
		if !c.simple { // complex terms usually compute the time of day or the day of the week
			for hour := range 8 * 24 {
				all = append(all, from.Add(time.Duration(hour)*time.Hour))
			}
			for _, d := range c.ages() {
				all = append(all, from.Truncate(24*time.Hour).Add(24*time.Hour+d), from.Add(d))
			}
		}
	}

	return sampled(all, func(at time.Time) bool { return !at.Before(x.start()) },
		func(r *Request, at time.Time) {
			if signedIn := &r.Principal.AuthTime; !signedIn.IsZero() { // preserve the age of the sign-in
				*signedIn = at.Add(signedIn.Sub(r.Now))
			}
			r.Now = at
		})
}

// schedulesIn returns the schedules whose names appear in c.
func (s *Set) schedulesIn(c clues) []*schedule {
	return slices.DeleteFunc(slices.Clone(s.schedules), func(schedule *schedule) bool {
		return !slices.ContainsFunc(c.limits, types.String(schedule.name).Equal)
	})
}

// callers yields users of the route's identity providers, the anonymous caller, and services.
func (x *search) callers(c clues) iter.Seq[change] {
	return func(yield func(change) bool) {
		be := func(who identity.Identity) bool {
			return yield(func(r *Request) { r.Principal, r.Anonymous = who, who.Subject == "" })
		}

		for _, id := range c.entities {
			if id.Type == typeService && !be(x.set.services[string(id.ID)]) {
				return
			}
		}

		emails := c.emails()
		for _, who := range x.users(c) {
			for _, who.Email = range emails {
				if !be(who) {
					return
				}
			}
		}

		if !be(identity.Identity{}) {
			return
		}
		for _, who := range x.set.services {
			if !be(who) {
				return
			}
		}
	}
}

// users returns sample users who are members of every group in c that their identity provider allows.
func (x *search) users(c clues) (users []identity.Identity) {
	providers := x.at.Providers
	if x.at.anyProvider || len(providers) == 0 && x.loose { // identity providers may be added later
		providers = []string{unnamed}
		for _, id := range c.entities {
			if provider, _, ok := strings.Cut(string(id.ID), "/"); ok && provider != identity.ServiceProvider {
				providers = append(providers, provider)
			}
		}
	}

	for _, provider := range providers {
		subjects, groups := []string{provider + "/" + unnamed}, []string(nil)
		for _, id := range c.entities {
			switch name := string(id.ID); {
			case id.Type == typeUser && strings.HasPrefix(name, provider+"/"):
				subjects = slices.Insert(subjects, 0, name)
			case id.Type == typeGroup &&
				(strings.HasPrefix(name, provider+"/") || strings.HasPrefix(name, identity.TemporaryPrefix)):
				groups = append(groups, name)
			}
		}

		for _, subject := range subjects {
			users = append(users, identity.Identity{Subject: subject, Groups: groups}.AsMember())
			if !c.simple {
				users = append(users, identity.Identity{Subject: subject})
			}
		}
	}
	return users
}

// emails returns sample addresses that use the strings in c as the whole address, as the domain, and as a
// part of either.
func (c clues) emails() []string {
	emails, domains := []string{""}, []string{unnamed + ".example", "."} // "." is an invalid domain
	names := c.names("", unnamed)
	for _, name := range names {
		if strings.Contains(name, "@") {
			emails = append(emails, name)
		} else {
			domains = append(domains, name)
		}
	}
	for _, domain := range domains {
		emails = append(emails, unnamed+"@"+domain)
		for i := 0; i < len(names) && len(c.patterns) > 0 && len(emails) < maxCases; i++ {
			local, _, _ := strings.Cut(names[i], "@")
			emails = append(emails, local+"@"+domain)
		}
	}
	return emails
}

// unknownAge represents an age that is not known.
const unknownAge time.Duration = -1

// ages returns durations at, just below and just above each limit.
func (c clues) ages() []time.Duration {
	ages := []time.Duration{0}
	add := func(n int64, unit time.Duration) {
		if n >= 0 && n < math.MaxInt64/int64(unit)-1 {
			d := time.Duration(n) * unit
			ages = append(ages, max(0, d-unit), d, d+unit)
		}
	}

	for _, limit := range c.limits {
		switch v := limit.(type) {
		case types.Duration:
			add(v.ToMilliseconds(), time.Millisecond)
		case types.Long: // for conditions such as authAge.toHours() > 8
			for _, unit := range []time.Duration{time.Millisecond, time.Second, time.Minute, time.Hour,
				24 * time.Hour} {
				add(int64(v), unit)
			}
		}
	}

	slices.Sort(ages) // the smallest age is the most likely to be allowed
	return append(slices.Compact(ages), unknownAge)
}

func (x *search) signIns(c clues) iter.Seq[change] {
	return func(yield func(change) bool) {
		if x.request.Anonymous {
			yield(func(*Request) {})
			return
		}

		methods := [][]string{c.texts, append(slices.Clone(c.texts), "mfa"), {unnamed}, nil}
		switch {
		case !x.complete:
		case x.fixed&needAMR != 0 || !x.request.hasSignIn():
			methods = [][]string{x.request.Principal.AMR}
		default:
			methods = append(subsets(sorted(append(c.texts, "mfa")), c.cedar), []string{unnamed})
		}

		for _, amr := range methods {
			for _, age := range c.ages() {
				var at time.Time
				if age != unknownAge {
					at = x.request.Now.Add(-age)
				}
				if !yield(func(r *Request) { r.Principal.AMR, r.Principal.AuthTime = amr, at }) {
					return
				}
			}
		}
	}
}

func (x *search) classes(c clues) iter.Seq[change] {
	all := [][]string{nil}
	if x.request.hasSignIn() {
		wanted := slices.DeleteFunc(c.texts, func(class string) bool { return !identity.ValidACR(class) })
		all = subsets(sorted(wanted), c.cedar)
		if c.cedar || !x.complete {
			all = append(all, wanted, []string{unnamed})
		}
	}
	return sampled(all, nil, func(r *Request, classes []string) { r.Principal.ACR = classes })
}

func (x *search) devices(c clues) iter.Seq[change] {
	all := []*identity.Device{nil}
	if x.request.hasSignIn() {
		authorities := x.set.deviceAuthorities
		if !x.complete { // authorities may be added later
			authorities = append(c.texts, unnamed)
		}
		for _, authority := range authorities {
			all = append(all, &identity.Device{Authority: authority})
		}
	}
	return sampled(all, nil, func(r *Request, d *identity.Device) { r.Principal.Device = d })
}

func (x *search) viewAges(c clues) iter.Seq[change] {
	return sampled(c.ages(), nil, func(r *Request, age time.Duration) { r.KeyringAge = age })
}

// regionOf returns the region of a fleet server, or "" if the region does not affect the search.
func (x *search) regionOf(host string) string {
	if !x.byRegion {
		return ""
	}
	return x.at.RegionOf(host)
}

// hosts yields the route's hosts. Whether the route receives a request also depends on the path.
func (x *search) hosts(c clues) iter.Seq[change] {
	var hosts []string
	if x.complete && x.at.operations.Servers {
		for _, list := range x.lists.hosts {
			byRegion := map[string][]string{"": list}
			if x.byRegion {
				clear(byRegion)
				for _, host := range list {
					byRegion[x.regionOf(host)] = append(byRegion[x.regionOf(host)], host)
				}
			}
			for _, region := range sortedKeys(byRegion) {
				hosts = append(hosts, distinctHosts(byRegion[region], c.tests)...)
			}
		}
		return sampled(hosts, nil, toHost)
	}

	hosts = x.at.hostNames()
	if x.at.hasWildcard() {
		names := c.names("", unnamed)
		hosts = append(hosts, names...)
		for _, host := range x.at.Hosts {
			for i := 0; i < len(names) && strings.HasPrefix(host, "*"); i++ {
				label, _, _ := strings.Cut(names[i], ".")
				hosts = append(hosts, label+host[1:])
			}
		}
	}
	return sampled(hosts, nil, toHost)
}

func toHost(r *Request, host string) { r.Host = host }

func (x *search) methods(c clues) iter.Seq[change] {
	const other = "XQ-OTHER" // methods must be uppercase

	// The best examples first.
	methods := slices.Concat(c.names("", other), []string{http.MethodGet, http.MethodPost},
		actionNames[:actionOther], []string{other, http.MethodConnect})
	usable := func(m string) bool { return m != "" && (x.complete || x.passes(x.at.Method(m, x.request.Path))) }
	return sampled(methods, usable, func(r *Request, m string) { r.Method = m })
}

func (x *search) tools(c clues) iter.Seq[change] {
	var tools []string
	switch {
	case !x.at.operations.Tools || x.request.Method != http.MethodPost:
	// otherName represents all unlisted tools, because no short-form rule can contain it, even as a prefix.
	case x.complete:
		for _, name := range append(c.names("", otherName), otherName) {
			tools = append(tools, strings.ReplaceAll(name, otherName+otherName, otherName))
		}
		tools = distinct(sorted(slices.DeleteFunc(tools, notATool)), c.tests)
		slices.SortStableFunc(tools, func(a, b string) int { return len(a) - len(b) }) // prefer short examples
	default:
		tools = append(slices.DeleteFunc(c.names("", unnamed), notATool), unnamed)
	}
	return sampled(append(tools, ""), nil, func(r *Request, tool string) { r.Operation.Tool = tool })
}

// notATool reports whether nodes reject every call to a tool with this name.
func notATool(name string) bool {
	return name == "" || name != strings.TrimSpace(name) ||
		strings.ContainsFunc(name, func(r rune) bool { return !unicode.IsPrint(r) })
}

func (x *search) accounts(c clues) iter.Seq[change] {
	accounts := x.accountNames(c)
	return func(yield func(change) bool) {
		for _, account := range accounts {
			if !yield(func(r *Request) { r.Operation.Account = account }) {
				return
			}
		}
		yield(func(r *Request) { r.Operation.Account = "" }) // no account, as when a connection is opened
	}
}

func (x *search) accountNames(c clues) (accounts []string) {
	switch {
	case !x.at.operations.Accounts && x.at.Accounts == nil:
		return nil
	case x.complete && x.at.Accounts == nil:
		return append(c.names("", otherName), otherName)
	case x.complete:
		// Always try the personal account separately from other accounts, even if the other configuration in a
		// diff lists its real name.
		own := &nameTests{tests: []nameTest{{names: []string{OwnAccount}}, {names: x.ownNames}}}
		for _, list := range x.lists.accounts {
			accounts = append(accounts, distinct(list, append(c.tests, own))...)
		}
		return accounts
	}

	accounts = x.at.Accounts
	if accounts == nil {
		accounts = append(c.names("", unnamed), unnamed)
	}
	if x.at.CanBeOwn != nil && slices.Contains(accounts, OwnAccount) {
		accounts = slices.Concat(accounts, slices.DeleteFunc(c.names("", unnamed), x.cannotBeOwn))
	}
	// A simple term can be satisfied only by the name that it mentions, so there is no need to search a long
	// list.
	if c.simple && len(c.texts) > 0 {
		accounts = slices.DeleteFunc(c.texts, func(name string) bool { return !slices.Contains(accounts, name) })
	}
	return accounts
}

// addresses yields both ends of each network, and the addresses next to them.
func (x *search) addresses(c clues) iter.Seq[change] {
	var all []netip.Addr
	for _, limit := range c.limits {
		if v, ok := limit.(types.IPAddr); ok {
			first, last := v.Prefix().Masked().Addr(), lastAddress(v.Prefix())
			all = append(all, first, first.Prev(), last, last.Next())
		}
	}
	all = append(all, defaultAddress(), netip.MustParseAddr("2001:db8::1"), netip.MustParseAddr("127.0.0.1"),
		netip.IPv6Loopback())

	return sampled(all, func(ip netip.Addr) bool { return ip.IsValid() && (x.loose || isSource(ip)) },
		func(r *Request, ip netip.Addr) { r.SourceIP = ip })
}

func lastAddress(network netip.Prefix) netip.Addr {
	bytes := network.Addr().AsSlice()
	for bit := network.Bits(); bit < 8*len(bytes); bit++ {
		bytes[bit/8] |= 0x80 >> (bit % 8)
	}
	last, _ := netip.AddrFromSlice(bytes) // cannot fail, because the length is valid
	return last
}

// isSource reports whether ip can be the source address of a connection. Only a load balancer could report
// any other address.
func isSource(ip netip.Addr) bool { return !ip.IsUnspecified() && !ip.IsMulticast() }

func (x *search) regions(c clues) iter.Seq[change] {
	regions := sortedKeys(x.set.regions)
	if x.set.regions == nil || x.loose { // a node may later join in a new region
		regions = append(regions, unnamed)
		for _, id := range c.entities {
			regions = append(regions, string(id.ID))
		}
	}
	return sampled(regions, nil, func(r *Request, region string) { r.Region = region })
}
