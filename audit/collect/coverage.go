package collect

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/internal/index"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// gapKind describes one reason why search results can be incomplete: some stored records lack a field that
// the search needs. For example, outcomes written by release 0.6 do not name the user.
type gapKind struct {
	lack          auditfacts.Lack
	code, message string
	// widen removes the filter's fields that depend on the fact, and reports whether there were any.
	widen func(*Filter) bool
}

func gapKinds() []gapKind {
	return []gapKind{
		{auditfacts.LacksActor, "outcome_without_actor", "The status and size of some long requests may be " +
			"missing: release 0.6 and earlier recorded them without the user, address or key. Search for a " +
			"request's ID to see them.", withoutRequest},
		{auditfacts.LacksSource, "record_without_source", "Some records have no source address, so this search " +
			"cannot find them. Release 0.6 and earlier recorded none for changes, commands and statements.",
			withoutSource},
		{auditfacts.LacksTarget, "session_without_user", "Some revocations of single sessions do not name the " +
			"user, so this search cannot find them. Search for a session's ID to see its revocation.", withoutUser},
		{auditfacts.LacksService, "token_without_service", "Some refused calls may be missing: release 0.6 and " +
			"earlier recorded them with the key, but without the service. Search for the service's keys to see " +
			"them.", withoutService},
		{auditfacts.LacksRoutes, "routes_not_listed", "An apply changed more resources than its record could " +
			"list, so some changes to the route may be missing. Search for the kind change to see it.",
			withoutRoutes},
		{auditfacts.LacksExactCount, "count_may_repeat", "Some refusals may appear twice: the counts of release " +
			"0.6 and earlier include unauthenticated requests that also have their own record.", asksForRefusals},
	}
}

func withoutRequest(f *Filter) bool {
	needed := f.needsRequest()
	f.User, f.ProvisioningKeys, f.Source, f.SessionID = "", nil, netip.Prefix{}, ""
	f.Path, f.device, f.Text = "", "", ""
	return needed
}

func withoutSource(f *Filter) bool {
	needed := f.Source.IsValid()
	f.Source = netip.Prefix{}
	if auditfacts.ParseSource(f.Text).IsValid() {
		needed, f.Text = true, ""
	}
	return needed
}

func withoutUser(f *Filter) bool {
	needed := f.User != ""
	f.User = ""
	if isEmail(f.Text) {
		needed, f.Text = true, ""
	}
	return needed
}

func withoutService(f *Filter) bool {
	needed := false
	for _, field := range []*string{&f.User, &f.Text} {
		if strings.HasPrefix(*field, "service/") {
			needed, *field = true, ""
		}
	}
	return needed
}

func withoutRoutes(f *Filter) bool {
	needed := f.Route != "" || len(f.Routes) > 0
	f.Route, f.Routes = "", nil
	return needed
}

func asksForRefusals(f *Filter) bool { return f.Decision == audit.Deny || f.Kind == audit.KindRefusals }

// coverage detects and reports the gaps in one search's results. A nil coverage does nothing.
type coverage struct {
	send    func(*iapmeshv1.SearchCoverage) error
	pending []possibleGap
	found   []*iapmeshv1.CoverageGap
}

// possibleGap is a gap that applies to the search if any record matches the selector.
type possibleGap struct {
	gapKind
	selector
}

func newCoverage(f Filter, send func(*iapmeshv1.SearchCoverage) error) *coverage {
	c := &coverage{send: send}
	for _, kind := range gapKinds() {
		wider := f
		if kind.widen(&wider) {
			wider.lacks = kind.lack
			c.pending = append(c.pending, possibleGap{kind, newSelector(wider)})
		}
	}
	return c
}

// add records a gap, unless it has already been found.
func (c *coverage) add(code, message string) (added bool) {
	if c == nil || slices.ContainsFunc(c.found, func(g *iapmeshv1.CoverageGap) bool { return g.Code == code }) {
		return false
	}
	c.found = append(c.found, &iapmeshv1.CoverageGap{Code: code, Message: message})
	return true
}

// inspect looks for gaps among the stored records. Call it before search.survey.
func (c *coverage) inspect(s *search) error {
	if c == nil {
		return nil
	}

	for i := range c.pending {
		gap := &c.pending[i]
		found, err := s.hasLacking(gap.filter)
		if err != nil {
			return err
		}
		if found {
			c.add(gap.code, gap.message)
		}
	}
	return nil
}

// narrowCoverage drops the gaps outside a period. An answer that its limit cut off spans only part of the
// period that f asks for.
func (a *Aggregator) narrowCoverage(ctx context.Context, f Filter, c *coverage, from, to time.Time) error {
	if c == nil || len(c.found) == 0 {
		return nil
	}

	for i := range c.pending {
		gap := &c.pending[i]
		gap.filter.From, gap.filter.To = from, to
		c.found = slices.DeleteFunc(c.found, func(g *iapmeshv1.CoverageGap) bool { return g.Code == gap.code })
	}

	f.From, f.To = from, to
	s, err := a.search(ctx, f, true, c.inspect)
	if err != nil {
		return err
	}
	s.close()
	return nil
}

// observe checks a new record in follow mode, and reports any new gap that the record causes.
func (c *coverage) observe(r *audit.Record) error {
	if c == nil {
		return nil
	}

	for i := range c.pending {
		if gap := &c.pending[i]; gap.selects(r) && c.add(gap.code, gap.message) {
			return c.report()
		}
	}
	return nil
}

func (c *coverage) report() error {
	if c == nil {
		return nil
	}
	return c.send(&iapmeshv1.SearchCoverage{Gaps: slices.Clone(c.found)})
}

// hasLacking reports whether any searched record both matches f and lacks the fact in f.lacks, which must be
// set.
func (s *search) hasLacking(f Filter) (found bool, err error) {
	if err := s.findLacks(); err != nil || *s.lacks&f.lacks == 0 {
		return false, err
	}

	other := s.with(f)
	if _, _, err := other.survey(false); err != nil {
		return false, err
	}
	err = other.ordered(false, 1, func(Entry) bool {
		found = true
		return false
	})
	return found, err
}

// findLacks determines which facts the search's records may lack, and caches the result. Most logs lack none,
// which one lookup in each index can confirm.
func (s *search) findLacks() error {
	if s.lacks != nil {
		return nil
	}

	const all = ^auditfacts.Lack(0)
	var lacks auditfacts.Lack
	indexed, others := s.byIndex()
	if len(others) > 0 {
		lacks = all
	}

	for idx, pieces := range indexed {
		err := errors.Join(
			idx.Scan(beginning(termLack).Range, func(term []byte, _ []index.Postings) {
				lacks |= auditfacts.Lack(term[len(term)-1])
			}),
			idx.Scan(exactly(termOther, "").Range, func([]byte, []index.Postings) { lacks = all }))
		if err != nil {
			return s.indexFailed(fileOf(pieces), err)
		}
	}

	s.lacks = &lacks
	return nil
}

// fileOf returns the index file that the pieces share, or nil if their index is in memory.
func fileOf(pieces map[int]*piece) *indexFile {
	for _, p := range pieces {
		return p.file
	}
	return nil
}

// with returns a search over the same pieces with a different filter. The result shares the open files of s
// and must not be closed.
func (s *search) with(f Filter) *search {
	other := &search{selector: newSelector(f), a: s.a, ctx: s.ctx, clauses: f.clauses(), files: s.files}
	for _, pieces := range s.nodes {
		var copies []*piece
		for _, p := range pieces {
			if !p.empty {
				copies = append(copies, new(*p))
			}
		}
		other.nodes = append(other.nodes, copies)
	}
	return other
}
