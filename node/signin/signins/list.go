package signins

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const maxListed = 10_000 // maximum number of results per page

// ListSessions implements SessionService.
func (s *SignIns) ListSessions(
	ctx context.Context, req *iapmeshv1.ListSessionsRequest,
) (*iapmeshv1.ListSessionsResponse, error) {
	req = cmp.Or(req, new(iapmeshv1.ListSessionsRequest))
	p, err := newPager(req)
	if err != nil {
		return nil, err
	}
	q, err := s.newSessionQuery(ctx, req)
	if err != nil {
		return nil, err
	}

	out := &iapmeshv1.ListSessionsResponse{Paged: req.PageToken != ""}
	if req.Consents {
		out.Consents = q.consents(p)
	} else {
		out.Sessions = q.sessions(p)
	}
	if req.CountSince != nil {
		out.Counts = &q.counts
	}
	out.Total, out.NextPageToken = p.total, p.nextToken()
	return out, nil
}

// ScanSessions yields the sessions of ListSessions in a single pass.
func (s *SignIns) ScanSessions(ctx context.Context) (iter.Seq[*directory.Entry], error) {
	q, err := s.newSessionQuery(ctx, new(iapmeshv1.ListSessionsRequest))
	if err != nil {
		return nil, err
	}
	return q.matching(q.stored()), nil
}

// sessionQuery is one call of ListSessions or ScanSessions.
type sessionQuery struct {
	*SignIns
	req      *iapmeshv1.ListSessionsRequest
	view     *state.View
	snapshot *directory.Snapshot
	search   *directory.Search
	counts   iapmeshv1.SessionCounts // set by matching, if the request has CountSince
}

func (s *SignIns) newSessionQuery(
	ctx context.Context, req *iapmeshv1.ListSessionsRequest,
) (*sessionQuery, error) {
	view := s.cfg.Views.Load()
	if view == nil {
		return nil, errNoView
	}

	snapshot, err := s.storedSessions(ctx)
	if err != nil {
		return nil, err
	}
	return &sessionQuery{SignIns: s, req: req, view: view, snapshot: snapshot,
		search: directory.NewSearch(req.Search)}, nil
}

// isConsentID reports whether the request names one consent, which may belong to any session.
func (q *sessionQuery) isConsentID() bool {
	name := q.req.Name
	return q.req.Consents && strings.HasPrefix(name, keyring.ConsentPrefix) && !strings.ContainsAny(name, "@/")
}

func (q *sessionQuery) usesIndex() bool { return q.req.Name != "" && !q.isConsentID() }

// stored yields the sessions that the request may match, newest first.
func (q *sessionQuery) stored() iter.Seq[*directory.Entry] {
	if q.usesIndex() {
		for e := range q.snapshot.SessionsNamed(endingPrefix + q.req.Name) {
			return slices.Values([]*directory.Entry{e})
		}
		return q.snapshot.SessionsNamed(q.req.Name)
	}
	return q.snapshot.Sessions()
}

// matching yields the stored sessions that can open applications and pass all filters. If the request has
// CountSince, it also fills in q.counts.
func (q *sessionQuery) matching(stored iter.Seq[*directory.Entry]) iter.Seq[*directory.Entry] {
	return func(yield func(*directory.Entry) bool) {
		now, since := q.cfg.Now(), q.req.CountSince.AsTime()
		scratch, users := new(iapmeshv1.SignIn), map[string]struct{}{}
		if q.req.CountSince != nil && !q.usesIndex() {
			users = make(map[string]struct{}, q.snapshot.SessionCount())
		}

		var checks uint64
		defer func() { q.listChecks.Add(checks) }()

		for e := range stored {
			checks++
			e.Into(scratch).SessionId = sessionIDOf(e.ID)
			if !opensApplications(q.view, scratch, e.Checkable, now) {
				continue
			}

			matches := q.matches(e)
			if q.req.CountSince != nil {
				users[e.Subject] = struct{}{}
				q.counts.Users = uint64(len(users))
				q.counts.Sessions++
				if matches && !e.SignedInAt().Before(since) {
					q.counts.NewMatches++
				}
			}
			if matches && !yield(e) {
				return
			}
		}
	}
}

func (q *sessionQuery) matches(e *directory.Entry) bool {
	if q.req.Region != "" && q.req.Region != q.view.Keyring.Nodes[e.NodeID].Region {
		return false
	}

	s := q.search
	return q.req.Search == "" || s.In(e.Email) || s.In(e.Subject) || s.In(e.SourceAddress) ||
		s.In(sessionIDOf(e.ID)) || s.In(e.DeviceName())
}

// sessions returns one page of sessions. Only the first and last pages count all sessions. The pages in
// between read only their own sessions and reuse the total, so that reading the whole list takes linear time.
func (q *sessionQuery) sessions(p *pager) (page []*iapmeshv1.SessionStatus) {
	stored, canSeek := q.stored(), p.earlierTotal > 0 && !q.usesIndex() && q.req.CountSince == nil
	if canSeek {
		stored = q.snapshot.SessionsFrom(p.after.at, p.after.id)
	}

	for e := range q.matching(stored) {
		if p.accept(position{e.SignedInAt().UnixNano(), e.ID}) {
			page = append(page, q.status(e))
		}
		if canSeek && p.more {
			p.total = p.earlierTotal
			return page
		}
	}

	// Clients compare the last page's total with the length of their list, so that total must be current.
	if canSeek {
		p.total = 0
		for range q.matching(q.stored()) {
			p.total++
		}
	}
	return page
}

func (q *sessionQuery) status(e *directory.Entry) *iapmeshv1.SessionStatus {
	in := e.SignIn()
	in.SessionId = sessionIDOf(e.ID)
	status := &iapmeshv1.SessionStatus{
		SessionId: in.SessionId, Subject: e.Subject, Email: e.Email, SignedInAt: in.SignedInAt,
		CheckedAt: state.Stamp(q.checkedAt(in)), NodeId: e.NodeID, SourceAddress: e.SourceAddress,
		EndsAt: state.Stamp(e.SignedInAt().Add(time.Duration(q.view.Config.Settings.Session.Max))),
		Acr:    in.Identity.Acr, Device: e.Device,
	}

	if end := endingAt(q.view, in, e.Checkable); !end.IsZero() {
		status.EndsAt, status.NotRenewable = state.Stamp(earliest(end, status.EndsAt.AsTime())), true
	}
	return status
}

func (q *sessionQuery) consents(p *pager) (page []*iapmeshv1.Consent) {
	var grants map[string][]*iapmeshv1.StoredGrant
	if !q.usesIndex() {
		grants = q.snapshot.Grants(grantsPrefix)
	}

	var all []*iapmeshv1.Consent
	scratch := new(iapmeshv1.SignIn)
	for e := range q.matching(q.stored()) {
		if q.usesIndex() {
			grants = q.snapshot.Grants(grantsPrefix + e.ID)
		}
		if own := grants[grantsPrefix+e.ID]; len(own) > 0 {
			all = append(all, q.validConsents(q.view, e.Into(scratch), e.Checkable, own)...)
		}
	}
	if q.isConsentID() {
		all = slices.DeleteFunc(all, func(c *iapmeshv1.Consent) bool { return c.Id != q.req.Name })
	}

	at := func(c *iapmeshv1.Consent) position { return position{c.AllowedAt.AsTime().UnixNano(), c.Id} }
	slices.SortFunc(all, func(a, b *iapmeshv1.Consent) int { return at(a).compare(at(b)) })
	for _, c := range all {
		if p.accept(at(c)) {
			page = append(page, c)
		}
	}
	return page
}

// position is a cursor in a list sorted newest first. A page token encodes the position of the last result
// and the total, as NANOSECONDS.ID,TOTAL, so it stays valid when sessions start or end and when the leader
// changes.
type position struct {
	at int64
	id string
}

func (p position) compare(other position) int {
	if p.at != other.at {
		return cmp.Compare(other.at, p.at)
	}
	return strings.Compare(p.id, other.id)
}

// pager selects one page of results. It must be given the results in order.
type pager struct {
	after        *position
	earlierTotal uint64 // from the page token; 0 on the first page
	skip, room   uint32

	last  position
	total uint64
	more  bool // whether more results follow this page
}

func newPager(req *iapmeshv1.ListSessionsRequest) (*pager, error) {
	p := &pager{skip: req.Skip, room: min(cmp.Or(req.PageSize, maxListed), maxListed)}
	if req.PageToken == "" {
		return p, nil
	}

	place, total, _ := strings.Cut(req.PageToken, ",")
	number, id, _ := strings.Cut(place, ".")
	at, err := strconv.ParseInt(number, 10, 64)
	if err == nil {
		p.earlierTotal, err = strconv.ParseUint(total, 10, 64)
	}
	if err != nil || id == "" {
		return nil, fault.New(fault.Invalid, "page_token is not valid: use next_page_token from the previous page")
	}
	p.after = &position{at, id}
	return p, nil
}

// accept counts a result, and reports whether it is on the page.
func (p *pager) accept(at position) bool {
	p.total++
	switch {
	case p.after != nil && at.compare(*p.after) <= 0:
	case p.skip > 0:
		p.skip--
	case p.room > 0:
		p.room--
		p.last = at
		return true
	default:
		p.more = true
	}
	return false
}

func (p *pager) nextToken() string {
	if !p.more {
		return ""
	}
	return fmt.Sprintf("%d.%s,%d", p.last.at, p.last.id, p.total)
}
