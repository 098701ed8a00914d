package access

import (
	"context"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// askWithin is how long a review waits for the aggregators before it reports use as unknown.
const askWithin = 30 * time.Second

// useLog holds the last use of each route, account and policy by each subject, from all aggregators.
type useLog struct {
	since     time.Time // the start of the period
	missing   []string  // sentences that explain why records of the period may be missing
	bySubject map[string]map[string][]*iapmeshv1.LastOpened
	byRoute   map[string][]*iapmeshv1.LastOpened
	newest    map[string]*iapmeshv1.LastOpened // by subject
}

func loadUse(ctx context.Context, req ReportRequest, since time.Time) *useLog {
	log := &useLog{since: since, bySubject: map[string]map[string][]*iapmeshv1.LastOpened{},
		byRoute: map[string][]*iapmeshv1.LastOpened{}, newest: map[string]*iapmeshv1.LastOpened{}}
	ctx, cancel := context.WithTimeout(ctx, askWithin)
	defer cancel()
	u := &usage{visit: log.add}
	u.ask(ctx, req.Nodes, []*iapmeshv1.ListLastOpenedRequest{{Detailed: true}}, req.Ask)
	u.checkProxies(req.Nodes)

	log.missing = sorted(u.missing)
	if u.since.After(since) {
		log.missing = append(log.missing, "The audit log is complete only since "+phrase.Time(u.since)+
			", which is after the start of the period.")
	}
	return log
}

// addOpenConnections counts the connections that are still open as use at the given time, because the log has
// only their logins, which may precede the period.
func (l *useLog) addOpenConnections(ctx context.Context, api grpc.ClientConnInterface, now time.Time) {
	open, err := iapmeshv1.NewConnectionServiceClient(api).ListConnections(ctx,
		new(iapmeshv1.ListConnectionsRequest))
	if len(l.missing) == 0 && (err != nil || !open.Complete) {
		l.missing = append(l.missing, "Some open connections are unknown. To see why, run: iapmesh get connections")
	}

	for _, c := range open.GetConnections() {
		for _, o := range l.bySubject[c.Subject][c.Route] {
			// The login is recorded just before or after the connection starts.
			if o.Account == c.Account && state.Time(o.At).After(state.Time(c.StartedAt).Add(-time.Minute)) {
				o.At = state.Stamp(now)
			}
		}
	}
}

func (l *useLog) add(o *iapmeshv1.LastOpened) {
	routes := l.bySubject[o.Subject]
	if routes == nil {
		routes = map[string][]*iapmeshv1.LastOpened{}
		l.bySubject[o.Subject] = routes
	}
	routes[o.Route] = append(routes[o.Route], o)
	l.byRoute[o.Route] = append(l.byRoute[o.Route], o)

	if last := l.newest[o.Subject]; last == nil || o.At.GetSeconds() > last.At.GetSeconds() {
		l.newest[o.Subject] = o
	}
}

// assignTo gives each reviewee their entries. A person who is known only by email address gets the entries of
// anyone who had that address at the time.
func (l *useLog) assignTo(all []*reviewee) {
	byEmail := map[string]*reviewee{}
	for _, p := range all {
		p.uses = l.bySubject[p.Subject]
		if p.Subject == "" {
			p.uses = map[string][]*iapmeshv1.LastOpened{}
			byEmail[strings.ToLower(p.identity.Email)] = p
		}
	}
	if len(byEmail) == 0 {
		return
	}

	for route, entries := range l.byRoute {
		for _, o := range entries {
			if p := byEmail[strings.ToLower(o.Email)]; p != nil {
				p.uses[route] = append(p.uses[route], o)
			}
		}
	}
}

// judge sets when a row's access was last used, and whether that was in the period. uses are the entries of
// the row's route. It reports access as unused only if no entry and no missing record can be a use of it.
func (l *useLog) judge(row *ReportRow, uses []*iapmeshv1.LastOpened, rule *ruleTrace, p *permit) {
	var doubt string
	for _, o := range uses {
		if row.Account != "" && o.Account != "" && o.Account != row.Account && o.Account != p.account {
			continue
		}

		at := state.Time(o.At)
		switch inPeriod := !at.Before(l.since); {
		case (row.Account == "" || o.Account != "") && (row.Rule == "" || rule.hadID(o.Policy, at)):
			if at.After(row.LastUsedAt) {
				row.LastUsedAt = at
			}
		case !inPeriod:
		case o.Policy == "" || row.Account != "" && o.Account == "":
			doubt = "a record of the period does not name its rule or account"
		case at.Before(rule.since) || rule.lostID(o.Policy, l.since):
			// The index keeps only the last use of an ID, which hides earlier uses by the ID's previous rule.
			doubt = "the route was used in the period, but its rules have changed"
		}
	}

	row.Used = UsedUnknown
	switch {
	case !row.LastUsedAt.IsZero() && !row.LastUsedAt.Before(l.since):
		row.Used = UsedYes
	case doubt != "":
		row.Note = doubt
	case p.Anyone:
		row.Note = "sign-in is not required, so the audit log may not identify the user"
	case len(l.missing) == 0:
		row.Used = UsedNo
	}
}
