package console

import (
	"cmp"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/access"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A request can have four records: its decision and its outcome, and both again if a proxy of another region
// took it over. The audit log's page shows them as one row.

const (
	// recordsOnPage is how many are read to fill one page.
	recordsOnPage = 5 * rowsOnPage
	maxOutcomes   = 2000
	// outcomeWithin is how long after its decision the outcome of a request is looked for, if there are too
	// many to read all. The request's own page always has it.
	outcomeWithin = 2 * time.Second
)

// entry is one row: a request, or a record of another kind.
type entry struct {
	*access.Record
	relayed *access.Record // the decision of the second proxy, if there is one
	end     *access.Record // the outcome, if it has a record of its own
	result  *access.Record // of a statement
}

// entriesOf returns the rows of records that are sorted by time, the newest first.
func entriesOf(records []access.Record) []*entry {
	var all []*entry
	requests, statements := map[string]*entry{}, map[[3]string]*entry{}
	for i := range records {
		r := &records[i]
		switch first := requests[r.RequestID]; {
		case r.IsEvent() && !ofTerminal(r):
			e, key := &entry{Record: r}, statementOf(r)
			switch begun := statements[key]; {
			case begun == nil && r.Detail["statement"] != "" && !isResult(&r.Record):
				statements[key] = e
			case begun != nil && begun.result == nil && isResult(&r.Record):
				begun.result = r
				continue
			}
			all = append(all, e)
		case r.Kind == audit.KindOutcome:
		case r.Kind != audit.KindDecision || r.RequestID == "":
			all = append(all, &entry{Record: r})
		case first != nil && first.relayed == nil && sameRequest(first.Record, r):
			first.relayed = r
		default:
			requests[r.RequestID] = &entry{Record: r}
			all = append(all, requests[r.RequestID])
		}
	}
	slices.Reverse(all)
	return all
}

// sameRequest compares more than the id: a stolen node must not hide the record of another behind its own.
// a is the earlier one: a proxy passes on only what it allows.
func sameRequest(a, b *access.Record) bool {
	return a.Decision == audit.Allow && a.Node != b.Node && a.Route == b.Route && a.Method == b.Method &&
		a.Host == b.Host && a.Path == b.Path && a.SourceIP == b.SourceIP && a.Actor.Subject == b.Actor.Subject &&
		a.Actor.Email == b.Actor.Email && access.OperationText(&a.Record) == access.OperationText(&b.Record)
}

// firstPage returns the rows of one page, and the time before which the next page begins: zero if there is
// none. Each record is on this page or before that time.
func firstPage(found *access.Found) (rows []*entry, next time.Time) {
	records := found.Records
	if len(records) > 0 && uint64(len(records)) < found.Matches {
		// The search may have ended between records of the same time: the next page has all of them.
		oldest := records[0].Time
		later := slices.IndexFunc(records, func(r access.Record) bool { return r.Time.After(oldest) })
		records = records[max(later, 0):]
		next = records[0].Time
	}
	rows = entriesOf(records)
	for end := rowsOnPage; end < len(rows); end++ {
		last := rows[end-1].Time
		if !slices.ContainsFunc(rows[end:], func(e *entry) bool {
			return !cmp.Or(e.relayed, e.result, e.Record).Time.Before(last)
		}) {
			return rows[:end], last
		}
	}
	return rows, next
}

// addOutcomes needs a search of its own: an outcome names no user, and may be later than the page.
func (v *visit) addOutcomes(mesh *access.Mesh, rows []*entry) {
	requests := map[string]*entry{}
	req := &iapmeshv1.QueryRequest{Kind: string(audit.KindOutcome), Limit: maxOutcomes}
	var newest time.Time
	for _, e := range rows {
		if e.Kind == audit.KindDecision && e.Route != "" {
			requests[e.ID], newest = e, cmp.Or(newest, e.Time)
			req.From, req.Routes = timestamppb.New(e.Time), append(req.Routes, e.Route)
		}
	}
	if len(requests) == 0 {
		return
	}
	found, err := mesh.Search(v.r.Context(), req)
	if err == nil && found.Matches > uint64(len(found.Records)) {
		req.To = timestamppb.New(newest.Add(outcomeWithin))
		found, err = mesh.Search(v.r.Context(), req)
	}
	if err != nil {
		return // the rows show what their decisions say
	}
	for i, r := range found.Records {
		if e := requests[r.DecisionID.String()]; e != nil && r.Kind == audit.KindOutcome && r.Node == e.Node {
			e.end = &found.Records[i]
		}
	}
}
