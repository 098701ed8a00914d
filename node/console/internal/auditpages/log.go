package auditpages

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/internal/text/units"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/auditview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type auditPage struct {
	Query, First, Last       string
	Exact                    []exactFilter
	Routes, Answers, Periods []ui.Option
	Regions                  []ui.Option
	Missing                  []string
	SameName, More, Older    ui.Cell
	Records                  *ui.Table
	withoutRoute             bool
	Proof, Export            string
}

// exactFilter is a filter that only links set, such as "user". The form shows it while it applies, because
// a search or an export includes only the filters that the form has.
type exactFilter struct{ Name, Label, Value string }

// showChanges is the URL value of the "Changes" filter in links and bookmarks. Although the value is "admin",
// the filter also selects other kinds of records.
const showChanges = "admin"

// parseSearch parses the URL's query, and returns it as a QueryRequest, as a phrase for the heading, and as
// CLI flags.
func parseSearch(r *web.Request) (req *iapmeshv1.QueryRequest, words, flags string, err error) {
	query := r.URL.Query()
	req = &iapmeshv1.QueryRequest{Route: query.Get("route"), Limit: auditview.RecordsPerPage}
	flag := func(name, value string) { flags += " --" + name + " " + shell.Quote(value) }
	key := query.Get("key")
	if text := strings.TrimSpace(query.Get("q")); text != "" {
		words = " for “" + escape.Lines(text) + "”"
		if n, err := r.View.Keyring.FindNode(text); err == nil {
			req.Node, words = n.ID, " of "+n.Name
			flag("node", n.Name)
		} else if keyNamed(r, text) != nil && key == "" && r.View.Config.Route(text) == nil {
			key, words = text, ""
		} else {
			req.Text = text
		}
	}

	if key != "" {
		name := escape.Lines(key)
		if k := keyNamed(r, key); k != nil {
			name = k.Name
		}
		req.ProvisioningKey, words = key, words+" under the key "+name
		flag("key", key)
	}

	req.User, req.RequestId = query.Get("user"), query.Get("request")
	if req.User != "" {
		words += " for “" + escape.Lines(req.User) + "”"
		flag("user", req.User)
	}
	if req.RequestId != "" {
		words += " for “" + escape.Lines(req.RequestId) + "”"
		flag("request", req.RequestId)
	}

	req.Device, req.Region = strings.TrimSpace(query.Get("device")), query.Get("region")
	if req.Device != "" {
		words += " for the device “" + escape.Lines(req.Device) + "”"
		flag("device", req.Device)
	}
	if req.Route == auditview.NoRoute {
		req.Route, req.Routes, words = "", []string{""}, words+" without a route"
	} else if req.Route != "" {
		words += " of " + escape.Lines(req.Route)
		flag("route", req.Route)
	}
	if req.Region != "" {
		words += " in " + escape.Lines(req.Region)
		flag("region", req.Region)
	}

	switch answer := query.Get("answer"); answer {
	case auditview.ShowErrors, auditview.ShowRateLimited:
		req.Errors, req.RateLimited = answer == auditview.ShowErrors, answer == auditview.ShowRateLimited
		flags += " --" + answer
	case audit.Allow, audit.Deny:
		req.Decision = answer
		flag("decision", answer)
	case "":
	case showChanges:
		req.Kind = string(auditfacts.KindChange)
		flag("kind", req.Kind)
	default:
		req.Kind = answer
		flag("kind", answer)
	}

	at := slices.IndexFunc(auditview.Periods,
		func(p auditview.Period) bool { return p.Value == query.Get("from") })
	chosen := auditview.Periods[max(at, 0)]
	dates, err := daysOf(query.Get("first"), query.Get("last"), query.Get("zone"))
	if err == nil && dates.words == "" && query.Get("from") == betweenDates {
		err = fault.New(fault.Invalid, "choose a first day, a last day, or a different period")
	}
	if err != nil {
		return req, words, flags, err
	}

	if !dates.from.IsZero() {
		req.From = timestamppb.New(dates.from)
		flag("since", dates.from.Format(time.RFC3339))
	}
	if period, err := units.Duration(chosen.Value); err == nil && dates.words == "" {
		req.From = timestamppb.New(r.Now().Add(-period))
		flag("since", chosen.Value)
	}
	words += " " + cmp.Or(dates.words, chosen.Phrase)

	until := dates.to
	before, err := units.Time(query.Get("before"), nil)
	if err == nil && (until.IsZero() || before.Before(until)) {
		until, words = before, words+", before "+ui.ExactTime(before, r.Now())
	}
	if !until.IsZero() {
		req.To = timestamppb.New(until)
		flag("until", until.Format(time.RFC3339Nano))
	}

	if req.Text != "" {
		flags += " " + shell.Operand(req.Text)
	}
	if len(req.Routes) > 0 {
		flags += " # also lists the records that have a route"
	}
	return req, words, flags, nil
}

func showLog(r *web.Request) (*web.Page, error) {
	req, words, flags, invalid := parseSearch(r)
	query := r.URL.Query()
	data := &auditPage{Query: query.Get("q"), Proof: lastProof(r), Export: "Export as CSV",
		Routes:  auditRouteOptions(r, req.Route, nil),
		Regions: auditRegionOptions(r, req.Region),
		Answers: ui.Options(query.Get("answer"), "", "Everything", audit.Deny, "Refused", audit.Allow, "Allowed",
			auditview.ShowErrors, "Errors (5xx)", auditview.ShowRateLimited, "Rate-limited",
			string(audit.KindSignIn), "Sign-ins", showChanges, "Changes", string(audit.KindRevocation),
			"Revocations", string(audit.KindJoin), "Joins", string(collect.Events), "Commands and statements",
			string(collect.Searches), "Searches and exports"),
		Records: &ui.Table{Columns: auditview.Columns}}

	if !slices.ContainsFunc(data.Answers, func(o ui.Option) bool { return o.Chosen }) {
		kind := query.Get("answer")
		data.Answers = append(data.Answers, ui.Options(kind, kind, escape.Lines(kind))...)
	}
	for _, name := range []string{"key", "user", "request", "device"} {
		if value := query.Get(name); value != "" {
			data.Exact = append(data.Exact, exactFilter{name, ui.Capitalize(name), value})
		}
	}

	data.First, data.Last = query.Get("first"), query.Get("last")
	chosen := query.Get("from")
	if data.First+data.Last != "" {
		chosen = betweenDates
	}
	for _, p := range auditview.Periods {
		data.Periods = append(data.Periods, ui.Options(chosen, p.Value, p.Label)...)
	}
	data.Periods = append(data.Periods, ui.Options(chosen, betweenDates, "Custom dates")...)

	data.withoutRoute = len(req.Routes) > 0

	s := &web.Page{Section: "Audit", Title: "Audit log", Live: req.To == nil, StaticHeading: true, Data: data,
		Command: "iapmesh query audit" + flags}
	if invalid != nil {
		s.Heading, s.Live = "Audit log", false
		s.Alert = &ui.Note{Class: "urgent", Head: "The search did not run.", Text: ui.Sentence(invalid.Error())}
		return s, nil
	}

	r.RecordSearch(audit.ActionSearch, req)
	mesh, done := auditview.Searcher(r.Env, r.View, auditview.SearchTimeout)
	defer done()
	plan, err := planSearch(r, mesh, req)
	if err != nil {
		s.Heading, s.Live = "Audit log", false
		s.Alert = &ui.Note{Class: "urgent", Head: "The search did not run.", Text: ui.Sentence(err.Error())}
		return s, nil
	}
	req = plan.Request

	if loaded := r.LoadedAt(); !loaded.IsZero() { // a live update only counts new entries
		req.Limit = web.PageSize
		if loaded.After(req.From.AsTime()) {
			req.From = timestamppb.New(loaded)
		}
		// Count entries rather than records, because the outcome record of a request that is already shown adds
		// no row.
		if found, err := searchRows(r, mesh, req); err == nil &&
			(found.Matches > web.PageSize || len(auditview.Entries(found.Records)) > 0) {
			data.More = ui.Cell{Text: "Show new entries", Link: r.URLWith()}
			if auditview.IsComplete(found) {
				data.More.Text = "Show " + entries(len(auditview.Entries(found.Records)), "new ")
			}
		}
		return s, nil
	}

	found, err := searchRows(r, mesh, req)
	if err != nil {
		s.Heading, s.Lead, s.Live = "The audit log cannot be read", ui.Sentence(err.Error()), false
		if fault.Is(err, fault.Unavailable) {
			s.Lead += " Nodes keep their records until an aggregator collects them."
		}
		return s, nil
	}

	data.Routes = auditRouteOptions(r, req.Route, found.Records)
	rows, next := auditview.FirstPage(found)
	auditview.AddOutcomes(r, mesh, rows)
	for _, e := range auditview.FoldFollowUps(rows) {
		auditview.AddRow(r, data.Records, e)
	}
	data.Records.Pages = timePager(r, entries(len(rows), ""), "Show older entries", next)

	s.Heading, data.Missing = countOfEntries(found)+words, auditview.MissingNotes(r, mesh, found, req.To)
	data.Missing = slices.Concat(sentences(plan.Unknown), data.Missing, gapsOf(plan, found),
		filterWarnings(r, req))
	if k := keyNamed(r, strings.TrimSpace(query.Get("q"))); k != nil && req.Node != "" {
		data.SameName = ui.Cell{Text: "Search for the key " + k.Name + " instead of the node",
			Link: r.URLWith("q", "", "key", k.Name)}
	}

	if route := r.View.Config.Route(strings.TrimSpace(data.Query)); route != nil && req.Node != "" {
		data.SameName = ui.Cell{Text: "Search for the route " + route.Name + " instead of the node",
			Link: r.URLWith("q", "", "route", route.Name)}
	}

	s.Lead = "Each entry is a request or a change. New entries appear within a few seconds."
	if req.Kind == string(collect.Events) {
		s.Lead = "Each entry is one command or statement. Terminal output is in the session recording."
	}
	if req.Kind == string(collect.Searches) {
		s.Lead = "Each entry is one search or export of the audit log."
	}
	if found.Matches > 0 {
		s.Lead = "Based on " + ui.Count(found.Matches, "record") + ". " + s.Lead
	}
	if found.Matches > maxExport {
		data.Export = "Export the newest " + ui.Count(maxExport, "record") + " as CSV"
	}

	if len(found.Records) == 0 {
		if req.Text != "" && req.Kind == "" {
			s.Lead = "To find a statement or a command by its text, choose “Commands and statements” under “Show”."
		}
		s.Lead = strings.TrimSpace(s.Lead + " " + auditview.FilterHints(r, cmp.Or(req.User, req.Text), req.Route))
	}
	if len(rows) == 0 && req.From != nil {
		data.Older = ui.Cell{Text: "Search the whole log", Link: r.URLWith("from", "all", "first", "", "last", "")}
	}
	return s, nil
}

// RouteOptions returns the choices of the Route box: Routes, and "No route".
func (p *auditPage) RouteOptions() []ui.Option {
	options := append(slices.Clone(p.Routes),
		ui.Option{Value: auditview.NoRoute, Text: "No route", Chosen: p.withoutRoute})
	options[0].Chosen = options[0].Chosen && !p.withoutRoute // "All"
	return options
}

// gapsOf returns a sentence for each gap in the period that an answer spans.
func gapsOf(plan *auditread.Plan, found *access.Found) []string {
	if n := len(found.Records); n > 0 && found.Matches > uint64(n) {
		return sentences(plan.GapsSince(found.Records[0].Time))
	}
	return sentences(plan.Gaps)
}

// entries formats a count, such as "1 entry" or "2 new entries".
func entries(n int, adjective string) string {
	return ui.Number(n) + " " + adjective + ui.Plural(n, "entry", "entries")
}

// countOfEntries returns a phrase with the number of entries on all pages. It may be a lower bound, because
// aggregators count only records.
func countOfEntries(found *access.Found) string {
	n := len(auditview.Entries(found.Records))
	switch whole := auditview.IsComplete(found); {
	case n == 0 && whole:
		return "No entries"
	case n == 0:
		return "Entries"
	case whole:
		return entries(n, "")
	}
	return "At least " + entries(n, "")
}

// timePager returns a pager that pages by time, because new records would shift offsets. It returns nil if
// there is only one page.
func timePager(r *web.Request, count, nextLabel string, next time.Time) *ui.Pager {
	p := &ui.Pager{Text: count + " on this page"}
	if r.URL.Query().Get("before") != "" {
		p.Previous = ui.Cell{Text: "Show the newest", Link: r.URLWith("before", "")}
	}
	if !next.IsZero() {
		p.Next = ui.Cell{Text: nextLabel, Link: r.URLWith("before", next.Format(time.RFC3339Nano))}
	}
	if p.Previous.Link == "" && p.Next.Link == "" {
		return nil
	}
	return p
}

// searchRows runs the audit page's search. A slow request's status is in a separate outcome record, so a
// search for errors finds the outcome but not the decision. In that case, the outcome record gets its own
// row.
func searchRows(r *web.Request, mesh *access.Mesh, req *iapmeshv1.QueryRequest) (*access.Found, error) {
	found, err := mesh.Search(r.Context(), req)
	if err != nil || !req.Errors {
		return found, err
	}

	type failure struct {
		request, route string
		status         int
	}
	hasRow := map[failure]bool{}
	for _, record := range found.Records {
		if record.Kind == audit.KindDecision {
			hasRow[failure{record.RequestID, record.Route, record.Status}] = true
		}
	}

	for i, record := range found.Records {
		key := failure{record.RequestID, record.Route, record.Status}
		if record.Kind == audit.KindOutcome && !hasRow[key] {
			found.Records[i].Kind = auditview.KindFailure
			hasRow[key] = true
		}
	}
	return found, nil
}

// filterWarnings returns warnings about records that a search cannot find.
func filterWarnings(r *web.Request, req *iapmeshv1.QueryRequest) []string {
	warnings := auditread.FilterWarnings(req)
	if route := r.View.Config.Route(req.Route); req.Region != "" && route != nil && route.Gateway() != "" {
		warnings = append(warnings, "Only the server's region records whether a login succeeded. Clear the "+
			"region filter to see the result of every connection.")
	}
	return warnings
}

// auditRouteOptions lists the mesh's routes, followed by the deleted routes that are chosen or that the
// records name.
func auditRouteOptions(r *web.Request, chosen string, records []access.Record) []ui.Option {
	options := ui.Options(chosen, "", "All")
	for _, route := range r.View.Config.Routes {
		options = append(options, ui.Options(chosen, route.Name, route.Name)...)
	}

	names := []string{chosen}
	for i := range records {
		facts := auditfacts.Of(&records[i].Record)
		names = append(append(names, facts.Route), facts.ChangedRoutes...)
	}
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		if name != "" && r.View.Config.Route(name) == nil {
			label := escape.Lines(ui.Clip(name)) + " (no longer exists)"
			options = append(options, ui.Options(chosen, name, label)...)
		}
	}
	return options
}

// auditRegionOptions lists the mesh's regions, and the chosen region even if it no longer has nodes.
func auditRegionOptions(r *web.Request, chosen string) []ui.Option {
	regions := r.View.Keyring.Contents.Regions()
	if i, found := slices.BinarySearch(regions, chosen); !found && chosen != "" {
		regions = slices.Insert(regions, i, chosen)
	}
	return ui.FilterOptions(chosen, "All", regions)
}
