package console

import (
	"cmp"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/units"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// aggregators connects to those that are active. done closes the connections.
func (c *Console) aggregators(view *state.View) (all []collect.Source, done func()) {
	var conns []*grpc.ClientConn
	for _, n := range view.Keyring.NodesByRegion() {
		if n.State != keyring.NodeActive || !n.HasRole(keyring.RoleAggregator) {
			continue
		}
		conn, err := c.cfg.Aggregator(n)
		if err != nil { // only for an address that cannot be one: it connects later
			c.cfg.Logger.Warn("the console cannot ask an aggregator", "peer", n.ID, "error", err)
			continue
		}
		conns = append(conns, conn)
		all = append(all, collect.Source{Node: state.NodeProto(n), Client: iapmeshv1.NewAuditServiceClient(conn)})
	}
	return all, func() {
		for _, conn := range conns {
			conn.Close()
		}
	}
}

// searcher can only search the audit log.
func (c *Console) searcher(view *state.View, patience time.Duration) (mesh *access.Mesh, done func()) {
	all, done := c.aggregators(view)
	mesh = &access.Mesh{Now: c.cfg.Now, Patience: patience}
	for _, a := range all {
		mesh.Aggregators = append(mesh.Aggregators, access.Aggregator{Name: a.Node.Name, Client: a.Client})
	}
	return mesh, done
}

// searchWithin is how long a page waits for an aggregator.
const searchWithin = 45 * time.Second

// mesh is the mesh as the command line reaches it, for this session.
func (v *visit) mesh() (mesh *access.Mesh, done func()) {
	mesh, done = v.searcher(v.view, searchWithin)
	mesh.API = v.leaderConn()
	return mesh, done
}

type auditPage struct {
	Query, First, Last       string
	Routes, Answers, Periods []option
	Regions                  []option
	Missing                  []string
	More, Older              cell
	Records                  *table
	Proof, Export            string
}

var auditColumns = []string{"Time", "Who", "Activity", "Answer", "Where"} // never written

// period is how far back the audit log is searched: in an address, in the form, and in a heading.
type period struct{ value, option, words string }

var periods = []period{ // never written
	{"1h", "Last hour", "in the last hour"},
	{"24h", "Last 24 hours", "in the last 24 hours"},
	{"168h", "Last 7 days", "in the last 7 days"},
	{"720h", "Last 30 days", "in the last 30 days"},
	{"all", "All", "in the whole log"},
}

// search is the query that the address asks for, in words, and as flags of the command line.
func (v *visit) search() (req *iapmeshv1.QueryRequest, words, flags string, err error) {
	query := v.r.URL.Query()
	req = &iapmeshv1.QueryRequest{Route: query.Get("route"), Limit: recordsOnPage}
	flag := func(name, value string) { flags += " --" + name + " " + word(value) }
	if text := strings.TrimSpace(query.Get("q")); text != "" {
		words = " for “" + printable(text) + "”"
		if n, err := v.view.Keyring.FindNode(text); err == nil {
			req.Node, words = n.ID, " of "+n.Name
			flag("node", n.Name)
		} else if k, err := v.view.Keyring.FindKey(text); err == nil {
			req.ProvisioningKey, words = k.ID, " under the key "+k.Name
			flag("key", k.ID)
		} else {
			req.Text = text
		}
	}
	req.User, req.RequestId = query.Get("user"), query.Get("request")
	if req.User != "" {
		words += " for “" + printable(req.User) + "”"
		flag("user", req.User)
	}
	if req.RequestId != "" {
		words += " for “" + printable(req.RequestId) + "”"
		flag("request", req.RequestId)
	}
	req.Device, req.Region = strings.TrimSpace(query.Get("device")), query.Get("region")
	if req.Device != "" {
		words += " for the device “" + printable(req.Device) + "”"
		flag("device", req.Device)
	}
	if req.Route != "" {
		words += " of " + printable(req.Route)
		flag("route", req.Route)
	}
	if req.Region != "" {
		words += " in " + printable(req.Region)
		flag("region", req.Region)
	}
	switch answer := query.Get("answer"); answer {
	case showErrors, showRateLimited:
		req.Errors, req.RateLimited = answer == showErrors, answer == showRateLimited
		flags += " --" + answer
	case audit.Allow, audit.Deny:
		req.Decision = answer
		flag("decision", answer)
	case string(audit.KindAdmin), string(audit.KindRevocation), string(audit.KindSignIn), string(collect.Events),
		string(collect.Searches):
		req.Kind = answer
		flag("kind", answer)
	}
	at := slices.IndexFunc(periods, func(p period) bool { return p.value == query.Get("from") })
	chosen := periods[max(at, 0)]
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
	if back, err := units.Duration(chosen.value); err == nil && dates.words == "" {
		req.From = timestamppb.New(v.cfg.Now().Add(-back))
		flag("since", chosen.value)
	}
	words += " " + cmp.Or(dates.words, chosen.words)
	until := dates.to
	before, err := units.Time(query.Get("before"), nil)
	if err == nil && (until.IsZero() || before.Before(until)) {
		until, words = before, words+", before "+exactly(before, v.cfg.Now())
	}
	if !until.IsZero() {
		req.To = timestamppb.New(until)
		flag("until", until.Format(time.RFC3339Nano))
	}
	if req.Text != "" {
		flags += " " + argument(req.Text)
	}
	return req, words, flags, nil
}

func (v *visit) auditLog() (*screen, error) {
	req, words, flags, invalid := v.search()
	query := v.r.URL.Query()
	data := &auditPage{Query: cmp.Or(query.Get("q"), req.User, req.RequestId, req.Device), Proof: v.lastProof(),
		Export: "Export as CSV", Routes: options(req.Route, "", "All"), Regions: v.auditRegionOptions(req.Region),
		Answers: options(query.Get("answer"), "", "Everything", audit.Deny, "Refused", audit.Allow, "Allowed",
			showErrors, "Errors (5xx)", showRateLimited, "Rate-limited",
			string(audit.KindSignIn), "Sign-ins", string(audit.KindAdmin), "Changes", string(audit.KindRevocation),
			"Revocations", string(collect.Events), "Commands and statements",
			string(collect.Searches), "Searches and exports"),
		Records: &table{Columns: auditColumns}}
	for _, r := range v.view.Config.Routes {
		data.Routes = append(data.Routes, options(req.Route, r.Name, r.Name)...)
	}
	data.First, data.Last = query.Get("first"), query.Get("last")
	chosen := query.Get("from")
	if data.First+data.Last != "" {
		chosen = betweenDates
	}
	for _, p := range periods {
		data.Periods = append(data.Periods, options(chosen, p.value, p.option)...)
	}
	data.Periods = append(data.Periods, options(chosen, betweenDates, "Custom dates")...)
	s := &screen{Section: "Audit", Title: "Audit log", Live: req.To == nil, Still: true, Data: data,
		Command: "iapmesh query audit" + flags}
	if invalid != nil {
		s.Heading, s.Live = "Audit log", false
		s.Alert = &note{Class: "urgent", Head: "The search did not run.", Text: sentence(invalid.Error())}
		return s, nil
	}

	v.recordSearch(audit.ActionSearch, req)
	mesh, done := v.searcher(v.view, searchWithin)
	defer done()
	if loaded := v.loaded(); !loaded.IsZero() { // a stream only counts what is new
		req.Limit = rowsOnPage
		if loaded.After(req.From.AsTime()) {
			req.From = timestamppb.New(loaded)
		}
		// The end of a request that is on the page adds no row.
		if found, err := v.searchRows(mesh, req); err == nil &&
			(found.Matches > rowsOnPage || len(entriesOf(found.Records)) > 0) {
			data.More = cell{Text: "Show new entries", Link: v.link()}
			if isWhole(found) {
				data.More.Text = "Show " + entries(len(entriesOf(found.Records)), "new ")
			}
		}
		return s, nil
	}
	found, err := v.searchRows(mesh, req)
	if err != nil {
		s.Heading, s.Lead, s.Live = "The audit log cannot be read", sentence(err.Error()), false
		if fault.Is(err, fault.Unavailable) {
			s.Lead += " Nodes keep their records until an aggregator collects them."
		}
		return s, nil
	}
	rows, next := firstPage(found)
	v.addOutcomes(mesh, rows)
	for _, e := range rows {
		v.addEntry(data.Records, e)
	}
	data.Records.Pages = v.olderAndNewest(len(rows), next)
	s.Heading, data.Missing = countOfEntries(found)+words, v.missing(mesh, found)
	data.Missing = append(data.Missing, v.filterWarnings(req)...)
	s.Lead = "Each entry is one request or connection. New entries appear within a few seconds."
	if req.Kind == string(collect.Events) {
		s.Lead = "Each entry is one command or statement. Terminal output is in the session recording."
	}
	if req.Kind == string(collect.Searches) {
		s.Lead = "Each entry is one search or export of the audit log."
	}
	if found.Matches > 0 {
		s.Lead = "Based on " + count(found.Matches, "record") + ". " + s.Lead
	}
	if found.Matches > maxExport {
		data.Export = "Export the newest " + count(maxExport, "record") + " as CSV"
	}
	if len(found.Records) == 0 {
		if req.Text != "" && req.Kind == "" {
			s.Lead = "To find a statement or a command by its text, choose “Commands and statements” under “Show”."
		}
		s.Lead = strings.TrimSpace(s.Lead + " " + v.filterHints(cmp.Or(req.User, req.Text), req.Route))
	}
	if len(rows) == 0 && req.From != nil {
		data.Older = cell{Text: "Search the whole log", Link: v.link("from", "all", "first", "", "last", "")}
	}
	return s, nil
}

// isWhole reports whether a search has returned all that matches.
func isWhole(found *access.Found) bool { return uint64(len(found.Records)) >= found.Matches }

// entries writes "1 entry" and "2 new entries".
func entries(n int, adjective string) string {
	return number(n) + " " + adjective + agree(n, "entry", "entries")
}

// countOfEntries counts what the table shows, on all of its pages. Aggregators count only records.
func countOfEntries(found *access.Found) string {
	n := len(entriesOf(found.Records))
	switch whole := isWhole(found); {
	case n == 0 && whole:
		return "No entries"
	case n == 0:
		return "Entries"
	case whole:
		return entries(n, "")
	}
	return "At least " + entries(n, "")
}

// missing has a sentence for each reason why a search may lack records.
func (v *visit) missing(mesh *access.Mesh, found *access.Found) []string {
	all := slices.Concat(found.Missing, v.silentProxies())
	for _, n := range v.view.Keyring.NodesByRegion() {
		asked := func(a access.Aggregator) bool { return a.Name == n.Name }
		if n.State == keyring.NodeActive && n.HasRole(keyring.RoleAggregator) &&
			!slices.ContainsFunc(mesh.Aggregators, asked) {
			all = append(all, "Aggregator "+n.Name+" cannot be queried, so its records may be missing.")
		}
	}
	return all
}

// olderAndNewest is the pager of the audit log. Its pages go by time, because new records would move rows.
func (v *visit) olderAndNewest(rows int, next time.Time) *pager {
	p := &pager{Text: entries(rows, "") + " on this page"}
	if v.r.URL.Query().Get("before") != "" {
		p.Previous = cell{Text: "Show the newest", Link: v.link("before", "")}
	}
	if !next.IsZero() {
		p.Next = cell{Text: "Show older entries", Link: v.link("before", next.Format(time.RFC3339Nano))}
	}
	if p.Previous.Link == "" && p.Next.Link == "" {
		return nil
	}
	return p
}

// silentProxies says whose newest records are missing.
func (v *visit) silentProxies() []string {
	var names []string
	for _, n := range v.view.Keyring.NodesByRegion() {
		if n.Trusted() && n.HasRole(keyring.RoleProxy) && !answers(n, v.statusOf(n)) && !v.noLeader {
			names = append(names, n.Name)
		}
	}
	if len(names) == 0 {
		return nil
	}
	some := list(names)
	if len(names) > health.ManyNodes {
		some = health.Some(names)
	}
	return []string{"No response from " + some + ". Their newest records may be missing."}
}

func (v *visit) addEntry(t *table, e *entry) {
	r := &e.Record.Record
	at := cell{Text: clock(r.Time), Small: day(r.Time, v.cfg.Now())}
	who := cell{Text: cmp.Or(r.Actor.Email, r.Actor.Subject), Small: r.SourceIP}
	if id, isNode := strings.CutPrefix(who.Text, "node/"); isNode {
		who.Text = v.nodeName(id)
	}
	where := cell{Text: v.nodeName(r.Node), Small: r.Region}
	if e.relayed != nil {
		where.Small = "forwarded to " + v.nodeName(e.relayed.Node)
	}
	t.add(at, who, v.didWhat(e), answerOf(e), where)
}

// maxDetail is how many bytes of somebody's path or a change's details a row shows.
const maxDetail = 200

func clip(text string) string { return phrase.Clip(text, maxDetail) }

func (v *visit) didWhat(e *entry) cell {
	r := &e.Record.Record
	if r.Kind == audit.KindDecision {
		return requestCell(e, v.view.Config.Route(r.Route))
	}
	if r.IsEvent() {
		return eventCell(r)
	}
	var details []string
	for _, name := range slices.Sorted(maps.Keys(r.Detail)) {
		// Hashes and sizes are for those who verify: the command line shows them.
		if value := r.Detail[name]; value != "" &&
			!slices.Contains([]string{"action", "manifest", "revision"}, name) {
			if k := v.view.Keyring.Keys[value]; k != nil {
				value = k.Name
			} else if d, err := time.ParseDuration(value); err == nil && name == "duration" {
				value = phrase.Duration(d)
			} else if name == "value" { // of a revocation
				name = "of"
				if user := v.userCell(value); user.Small != "" {
					value = user.Text + " (" + user.Small + ")"
				}
			}
			details = append(details, strings.ReplaceAll(name, "_", " ")+": "+value)
		}
	}
	c := cell{Small: v.forPeople(clip(strings.Join(details, ", ")))}
	switch span := cmp.Or(r.Gap, r.Refusals, &audit.Span{}); r.Kind {
	case audit.KindSignIn: // older nodes use this kind for all of their own pages
		return cell{Text: clip(cmp.Or(ownPageWords(r), "Sign-in")), Small: r.Host}
	case audit.KindSignOut:
		return cell{Text: "Sign-out", Small: r.Host}
	case audit.KindRun:
		return cell{Text: "The node started"}
	case audit.KindGap:
		return cell{State: bad, Text: count(span.Count, "record") + " lost", Small: clip(span.Reason)}
	case kindFailure:
		return cell{Text: "Request to " + clip(r.Route), Small: clip(r.Reason)}
	case audit.KindRefusals:
		if span.Reason == "rate_limited" {
			return cell{Text: count(span.Count, "request") + " over the rate limit", Small: clip(r.Route)}
		}
		return cell{Text: count(span.Count, "request") + " without a session", Small: clip(span.Reason)}
	case audit.KindForged:
		c.State, c.Text = bad, "A forged record"
	case audit.KindGroups:
		return cell{Text: "Recorded the user's groups", Small: clip(access.GroupsText(r.Actor.Groups))}
	default:
		action := cmp.Or(r.Detail["action"], string(r.Kind))
		c.Text = cmp.Or(actionWords[action], clip(action))
		c.Small = cmp.Or(actionSentence(r), c.Small)
		if id := r.Detail["request"]; r.IsReading() && collect.CheckRequestID(id) == nil {
			c.Link = "/requests/" + id
		}
	}
	return c
}

func answerOf(e *entry) cell {
	r, end := e.Record, cmp.Or(e.end, e.Record)
	if e.refused() {
		r = e.last()
	}
	lasts := isConnection(&r.Record) || e.status() == http.StatusSwitchingProtocols
	var c cell
	switch failure := e.failure(); {
	case r.Kind == audit.KindForged: // it may say anything
		return c
	case r.Kind == kindFailure:
		return failureCell(&r.Record)
	case r.IsEvent():
		return resultCell(e)
	case r == e.relayed: // the row must not hide that the first proxy allowed it
		c = cell{State: bad, Text: "Allowed, then refused"}
	case r == e.account:
		c = cell{State: bad, Text: "Account refused"}
	case r.Decision == audit.Deny:
		c = cell{State: bad, Text: "Refused", Small: clip(durationsInWords(r.Reason))}
	case r.Decision != audit.Allow:
	case lasts && e.status() >= http.StatusMultipleChoices:
		c = cell{State: warning, Text: "Allowed, not connected", Small: clip(failure)}
	case lasts && strings.HasPrefix(failure, "ended by the idle timeout"):
		c = cell{State: good, Text: "Allowed, closed when idle", Small: clip(failure)}
	case lasts && failure != "":
		c = cell{State: warning, Text: "Allowed, then closed", Small: clip(failure)}
	case failure != "": // it failed, or was cut
		c = cell{State: warning, Text: "Allowed, not completed"}
	default:
		c = cell{State: good, Text: "Allowed"}
	}
	if end.DurationMS != 0 && r.Decision != audit.Deny && !lasts && end.Status != 0 {
		c.Small = fmt.Sprintf("%d in %s", end.Status, took(end.DurationMS))
	}
	if r.Kind == audit.KindDecision && r.RequestID != "" {
		c.SmallLink = "/requests/" + url.PathEscape(r.RequestID)
		if r.Decision == audit.Deny && (r.Route != "" || r.Reason == "") {
			c.Small = "Why?"
		}
		c.Small = cmp.Or(c.Small, "Details")
	}
	return c
}

// took writes the duration of a request. A stream or a connection can last for hours.
func took(ms float64) string {
	if ms < 10_000 {
		return fmt.Sprintf("%.0f ms", max(ms, 1))
	}
	return span(time.Duration(ms * float64(time.Millisecond)))
}
