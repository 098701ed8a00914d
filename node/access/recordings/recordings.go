// Package recordings lists the requests that have a session recording, for the console and the CLI.
//
// It uses only data that a viewer may read, so it never returns recorded content. Pages are split by time:
// every recording is either on the page or older than the page's cutoff. Each page lists the aggregators that
// did not respond.
//
// Package audit/transcript reads the recordings themselves.
package recordings

import (
	"cmp"
	"context"
	"net"
	"net/url"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/access"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// maxSearched is how many recordings to scan for one page when filtering by server. Scanning is necessary
	// because only decision records name the server.
	maxSearched = 2000
	maxRelated  = 5000 // maximum decisions, and maximum outcomes, to read for one page
	// maxLookups limits the individual lookups per page for decisions that the bulk query did not return.
	maxLookups = 50
	// A request is usually decided just before its first event, and ends within a day.
	decidedWithin = time.Minute
	endsWithin    = 24 * time.Hour
)

// Searcher searches the audit log. It is implemented by access.Mesh.
type Searcher interface {
	Search(context.Context, *iapmeshv1.QueryRequest) (*access.Found, error)
}

// Filter selects recordings. An empty field matches all recordings.
type Filter struct {
	User, Route string
	// Server matches the host name, its first label, or the upstream's host, optionally with a port.
	Server   string
	From, To *timestamppb.Timestamp // From ≤ Recording.Time < To
	Limit    int                    // page size; required
}

// Recording is a request that has recorded events. Fields that come from its decision record are empty if
// that record was not found.
type Recording struct {
	RequestID string    `json:"request_id"`
	Time      time.Time `json:"time"` // time of the first event
	User      string    `json:"user,omitempty"`
	Route     string    `json:"route"`
	// Kind is "terminal", "command", "database", "tool" or "other", depending on the first event.
	Kind       string  `json:"kind"`
	Server     string  `json:"server,omitempty"` // the host that the user requested
	Account    string  `json:"account,omitempty"`
	DurationMS float64 `json:"duration_ms,omitempty"` // 0 if the end was not found
	Node       string  `json:"-"`                     // ID of the proxy that recorded it
}

// Page holds the newest recordings that match a Filter.
type Page struct {
	Recordings []Recording `json:"recordings"`       // newest first
	Older      time.Time   `json:"older,omitzero"`   // Filter.To for the next page; zero on the last page
	Missing    []string    `json:"missing,omitzero"` // a message for each aggregator that did not respond
}

// List returns one page of recordings. The page may be short or empty even if older recordings exist.
func List(ctx context.Context, log Searcher, f Filter) (*Page, error) {
	s := &search{log: log, page: Page{Recordings: []Recording{}}}
	limit := 2 * f.Limit // fetch extra, so that recordings with the same time stay on one page
	if f.Server != "" {
		limit = max(limit, maxSearched)
	}
	found, err := s.find(ctx, &iapmeshv1.QueryRequest{Kind: "event", FirstEvents: true, User: f.User,
		Route: f.Route, From: f.From, To: f.To, Limit: uint32(limit)})
	if err != nil {
		return nil, err
	}

	events := found.Records
	if len(events) > 0 && uint64(len(events)) < found.Matches {
		// The limit may have split a group of events with the same time, so leave that group for the next page.
		later := slices.IndexFunc(events, func(r access.Record) bool { return r.Time.After(events[0].Time) })
		events = events[max(later, 0):]
		s.page.Older = events[0].Time
	}

	if len(events) == 0 {
		return &s.page, nil
	}

	if err := s.fill(ctx, events, f); err != nil {
		return nil, err
	}
	return &s.page, nil
}

// Restarts returns when the proxies of unfinished recordings last started, by node id. A recording that began
// before that time is no longer open. The result may lack nodes, and is empty if the search fails.
func Restarts(ctx context.Context, log Searcher, all []Recording) map[string]time.Time {
	unfinished := slices.DeleteFunc(slices.Clone(all), func(r Recording) bool { return r.DurationMS > 0 })
	if len(unfinished) == 0 {
		return nil
	}

	oldest := slices.MinFunc(unfinished, func(a, b Recording) int { return a.Time.Compare(b.Time) })
	found, err := log.Search(ctx, &iapmeshv1.QueryRequest{Kind: string(audit.KindRun), Limit: maxRelated,
		From: timestamppb.New(oldest.Time)})
	if err != nil {
		return nil
	}

	starts := map[string]time.Time{}
	for _, r := range found.Records {
		starts[r.Node] = r.Time
	}
	return starts
}

type search struct {
	log       Searcher
	page      Page
	decisions map[request]*access.Record
	durations map[request]float64
	lookups   int
}

// request identifies a request. It includes the node, so that a compromised node cannot supply details for
// other nodes' recordings.
type request struct{ node, id string }

func requestOf(r *access.Record) request { return request{r.Node, r.RequestID} }

func (s *search) find(ctx context.Context, req *iapmeshv1.QueryRequest) (*access.Found, error) {
	found, err := s.log.Search(ctx, req)
	if err != nil {
		return nil, err
	}
	if len(found.Missing) > len(s.page.Missing) {
		s.page.Missing = found.Missing
	}
	return found, nil
}

// loadRelated runs a search and stores the decisions and durations that it finds.
func (s *search) loadRelated(ctx context.Context, req *iapmeshv1.QueryRequest) error {
	found, err := s.find(ctx, req)
	if err != nil {
		return err
	}
	for i := range found.Records {
		r := &found.Records[i]
		if r.Kind == audit.KindDecision {
			s.decisions[requestOf(r)] = r
		}
		if r.Kind != audit.KindForged && r.DurationMS > 0 {
			s.durations[requestOf(r)] = r.DurationMS
		}
	}
	return nil
}

// fill builds the page from the recordings' first events, which must be sorted by time.
func (s *search) fill(ctx context.Context, events []access.Record, f Filter) error {
	s.decisions, s.durations = map[request]*access.Record{}, map[request]float64{}
	var routes []string
	for _, e := range events {
		routes = append(routes, e.Route)
	}
	slices.Sort(routes)
	routes = slices.Compact(routes)

	oldest, newest := events[0].Time, events[len(events)-1].Time
	if err := s.loadRelated(ctx, &iapmeshv1.QueryRequest{Kind: string(audit.KindDecision), Decision: audit.Allow,
		User: f.User, Routes: routes, Limit: maxRelated, From: timestamppb.New(oldest.Add(-decidedWithin)),
		To: timestamppb.New(newest.Add(time.Second))}); err != nil {
		return err
	}

	if err := s.loadRelated(ctx, &iapmeshv1.QueryRequest{Kind: string(audit.KindOutcome), Routes: routes,
		Limit: maxRelated, From: timestamppb.New(oldest),
		To: timestamppb.New(newest.Add(endsWithin))}); err != nil {
		return err
	}

	last := newest
	for _, e := range slices.Backward(events) {
		known := s.decisions[requestOf(&e)] != nil
		if e.Time.Before(last) && (len(s.page.Recordings) >= f.Limit || !known && s.lookups >= maxLookups) {
			s.page.Older = last
			break
		}
		last = e.Time

		if !known && s.lookups < maxLookups {
			s.lookups++
			if err := s.loadRelated(ctx, &iapmeshv1.QueryRequest{RequestId: e.RequestID, Node: e.Node}); err != nil {
				return err
			}
		}

		if mayBeAt(s.decisions[requestOf(&e)], f.Server) {
			s.page.Recordings = append(s.page.Recordings, s.recordingOf(&e))
		}
	}
	return nil
}

func (s *search) recordingOf(first *access.Record) Recording {
	r := Recording{RequestID: first.RequestID, Time: first.Time, Route: first.Route, Kind: kindOf(first),
		User: cmp.Or(first.Actor.Email, first.Actor.Subject), DurationMS: s.durations[requestOf(first)],
		Node: first.Node}
	if decision := s.decisions[requestOf(first)]; decision != nil {
		r.Server, r.Account = decision.Host, decision.Detail["account"]
		if host, _, err := net.SplitHostPort(r.Server); err == nil {
			r.Server = host
		}
	}
	return r
}

// mayBeAt reports whether a decision matches the server filter. It also returns true if the server is
// unknown, so that the filter never hides a possible match.
func mayBeAt(decision *access.Record, server string) bool {
	if server == "" || decision == nil || decision.Host == "" {
		return true
	}
	wanted, asked := &url.URL{Host: server}, &url.URL{Host: decision.Host}
	is := func(host, port string) bool {
		return host != "" && strings.EqualFold(host, wanted.Hostname()) &&
			(wanted.Port() == "" || wanted.Port() == port)
	}
	label, _, _ := strings.Cut(asked.Hostname(), ".")
	upstream, err := url.Parse(decision.Destination)
	return is(asked.Hostname(), asked.Port()) || is(label, asked.Port()) ||
		err == nil && is(upstream.Hostname(), upstream.Port())
}

func kindOf(first *access.Record) string {
	switch name := first.Detail[audit.DetailEvent]; {
	case name == audit.EventResize, first.Detail[audit.DetailTerminal] == "true":
		return "terminal"
	case name == "command", name == "shell", name == audit.EventOutput, name == audit.EventInput:
		return "command"
	case name == "connect":
		return "database"
	case name == "arguments", name == "input_responses":
		return "tool"
	}
	return "other"
}
