package auditview

import (
	"cmp"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/transcript"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A request has up to four records: a decision and an outcome, and a second pair if it was forwarded to
// another region. A gateway connection also has a decision about its account. An Entry combines them.

const (
	// RecordsPerPage is the number of records to fetch for one page of entries.
	RecordsPerPage = 5 * web.PageSize
	maxOutcomes    = 2000
	// outcomeWithin limits the search for outcome records when there are too many to fetch. The search then
	// ends this long after the newest decision. A later outcome appears only on the request's own page.
	outcomeWithin = 2 * time.Second
)

// Entry is one row of the audit log: the records of a request, or a single record of another kind.
type Entry struct {
	*access.Record
	relayed *access.Record // the decision of the second proxy, if there is one
	account *access.Record // the decision about the account of a connection, if there is one
	end     *access.Record // the outcome, if it was recorded separately
	farEnd  *access.Record // the outcome at the second proxy
	result  *access.Record // the result, if the record is a statement

	followUps []*access.Record // the leader's work that this change caused, oldest first
}

// last returns the request's final decision, which is the only one that can be a refusal.
func (e *Entry) last() *access.Record { return cmp.Or(e.account, e.relayed, e.Record) }

func (e *Entry) refused() bool { return e.last().Decision == audit.Deny }

// status returns the HTTP status of the response, or 0 if it is unknown.
func (e *Entry) status() int { return cmp.Or(e.end, e.Record).Status }

// failure returns why a request failed or a connection was closed, or empty strings after a normal end.
func (e *Entry) failure() (reason, cause string) {
	for _, end := range []*access.Record{e.farEnd, e.end} {
		if end != nil && end.Reason != "" {
			return end.Reason, end.Cause()
		}
	}
	return "", ""
}

// take adds a later decision with the same request ID to the entry if it belongs there, and reports whether
// it did.
func (e *Entry) take(r *access.Record) bool {
	last := e.last()
	switch {
	case e.account != nil || !sameRequest(last, r):
		return false
	case isConnection(&r.Record) && r.Node == last.Node &&
		last.Detail["account"] == "" && r.Detail["account"] != "":
		e.account = r
	case e.relayed == nil && r.Node != last.Node &&
		access.OperationText(&last.Record) == access.OperationText(&r.Record):
		e.relayed = r
	default:
		return false
	}
	return true
}

// Entries groups records, which must be in chronological order, and returns the newest entry first.
func Entries(records []access.Record) []*Entry {
	var all []*Entry
	requests, statements := map[string]*Entry{}, map[[3]string]*Entry{}
	for i := range records {
		r := &records[i]
		switch first := requests[r.RequestID]; {
		// The statement already has a row.
		case r.IsEvent() && r.Detail[audit.DetailEvent] == transcript.EventFullText:
		case r.IsEvent() && !access.OfTerminal(&r.Record):
			e, key := &Entry{Record: r}, statementOf(r)
			switch statement := statements[key]; {
			case statement == nil && r.Detail["statement"] != "" && !isResult(&r.Record):
				statements[key] = e
			case statement != nil && statement.result == nil && isResult(&r.Record):
				statement.result = r
				continue
			}
			all = append(all, e)
		case r.Kind == audit.KindOutcome:
		case r.Kind != audit.KindDecision || r.RequestID == "":
			all = append(all, &Entry{Record: r})
		case first != nil && first.take(r):
		default:
			requests[r.RequestID] = &Entry{Record: r}
			all = append(all, requests[r.RequestID])
		}
	}

	slices.Reverse(all)
	return all
}

// sameRequest reports whether decision b continues the request that the earlier decision a allowed. Matching
// IDs are not enough, or a compromised node could hide another node's record behind its own.
func sameRequest(a, b *access.Record) bool {
	return a.Decision == audit.Allow && a.Route == b.Route && a.Method == b.Method &&
		a.Host == b.Host && a.Path == b.Path && a.SourceIP == b.SourceIP && a.Actor.Subject == b.Actor.Subject &&
		a.Actor.Email == b.Actor.Email
}

// FirstPage returns one page of entries and the cursor for the next page, which is zero on the last page.
// Every record is either on this page or older than the cursor.
func FirstPage(found *access.Found) (rows []*Entry, next time.Time) {
	records := found.Records
	if len(records) > 0 && !IsComplete(found) {
		// The limit may have split records with the same timestamp, so leave all of them for the next page.
		oldest := records[0].Time
		later := slices.IndexFunc(records, func(r access.Record) bool { return r.Time.After(oldest) })
		records = records[max(later, 0):]
		next = records[0].Time
	}

	rows = Entries(records)
	for end := web.PageSize; end < len(rows); end++ {
		last := rows[end-1].Time
		if !slices.ContainsFunc(rows[end:], func(e *Entry) bool {
			return !cmp.Or(e.result, e.last()).Time.Before(last)
		}) {
			return rows[:end], last
		}
	}
	return rows, next
}

// AddOutcomes fetches the outcome records for rows. They need a separate search, because they contain no user
// and may be newer than the page. Connections are searched separately from requests, so that the many request
// outcomes cannot crowd them out.
func AddOutcomes(r *web.Request, mesh *access.Mesh, rows []*Entry) {
	for _, connections := range []bool{false, true} {
		req := &iapmeshv1.QueryRequest{Kind: string(audit.KindOutcome), Limit: maxOutcomes}
		var newest time.Time
		for _, e := range rows {
			if e.Kind == audit.KindDecision && e.Route != "" && isConnection(&e.Record.Record) == connections {
				newest = cmp.Or(newest, e.Time)
				req.From, req.Routes = timestamppb.New(e.Time), append(req.Routes, e.Route)
			}
		}
		if len(req.Routes) == 0 {
			continue
		}

		found, err := mesh.Search(r.Context(), req)
		if err == nil && !IsComplete(found) {
			attachOutcomes(rows, found.Records)
			req.To = timestamppb.New(newest.Add(outcomeWithin))
			found, err = mesh.Search(r.Context(), req)
		}
		if err == nil { // after an error, the rows show only their decisions
			attachOutcomes(rows, found.Records)
		}
	}
}

// attachOutcomes attaches outcome records to their entries. An outcome is accepted only from the node that
// made the decision.
func attachOutcomes(rows []*Entry, records []access.Record) {
	places := map[[2]string]**access.Record{} // keyed by node ID, and by decision or request ID
	for _, e := range rows {
		if e.Kind != audit.KindDecision {
			continue
		}
		places[[2]string{e.Node, e.ID}] = &e.end
		if e.relayed != nil {
			places[[2]string{e.relayed.Node, e.relayed.ID}] = &e.farEnd
		}
		// This row is the decision about a connection's account. The outcome refers to the connection's first
		// decision, which the search did not find, so match it by request ID.
		if e.Detail["account"] != "" {
			places[[2]string{e.Node, e.RequestID}] = &e.end
		}
	}

	for i, r := range records {
		place := cmp.Or(places[[2]string{r.Node, r.DecisionID.String()}], places[[2]string{r.Node, r.RequestID}])
		if place != nil && r.Kind == audit.KindOutcome && !r.IsEvent() {
			*place = &records[i]
		}
	}
}
