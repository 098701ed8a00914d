package auditpages

import (
	"cmp"
	"net/url"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/audit/replay"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/internal/text/units"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access/recordings"
	"github.com/iapmesh/iapmesh/node/console/internal/auditview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type recordingsPage struct {
	User, Server, First, Last string
	Routes                    []ui.Option
	Missing                   []string
	Recordings                *ui.Table
}

// recordingsFilter parses the URL's query, and returns it as a filter and as CLI flags.
func recordingsFilter(r *web.Request) (f recordings.Filter, flags string, err error) {
	query := r.URL.Query()
	f = recordings.Filter{User: strings.TrimSpace(query.Get("user")), Route: query.Get("route"),
		Server: strings.TrimSpace(query.Get("server")), Limit: web.PageSize}
	flag := func(name, value string) {
		if value != "" {
			flags += " --" + name + " " + shell.Quote(value)
		}
	}
	flag("user", f.User)
	flag("route", f.Route)
	flag("server", f.Server)

	dates, err := daysOf(query.Get("first"), query.Get("last"), query.Get("zone"))
	if err != nil {
		return f, flags, err
	}

	if !dates.from.IsZero() {
		f.From = timestamppb.New(dates.from)
		flag("since", dates.from.Format(time.RFC3339))
	}
	if !dates.to.IsZero() {
		f.To = timestamppb.New(dates.to)
	}

	before, err := units.Time(query.Get("before"), nil)
	if err == nil && (f.To == nil || before.Before(dates.to)) {
		f.To = timestamppb.New(before)
	}
	if f.To != nil {
		flag("until", f.To.AsTime().Format(time.RFC3339Nano))
	}
	return f, flags, nil
}

func showRecordings(r *web.Request) (*web.Page, error) {
	f, flags, invalid := recordingsFilter(r)
	query := r.URL.Query()
	rows := &ui.Table{Columns: []string{"Began", "User", "Route", "Server", "Connected for", ""}}
	data := &recordingsPage{User: f.User, Server: f.Server, First: query.Get("first"), Last: query.Get("last"),
		Routes: ui.Options(f.Route, "", "All"), Recordings: rows}
	for _, route := range r.View.Config.Routes {
		if route.Audit.Content || route.SSH != nil || route.Postgres != nil || route.MySQL != nil {
			data.Routes = append(data.Routes, ui.Options(f.Route, route.Name, route.Name)...)
		}
	}
	if !slices.ContainsFunc(data.Routes, func(o ui.Option) bool { return o.Chosen }) {
		// Keep the chosen route selectable even if it no longer records.
		data.Routes = append(data.Routes, ui.Options(f.Route, f.Route, escape.Lines(f.Route))...)
	}

	s := &web.Page{Section: "Audit", Title: "Recordings", Data: data,
		Command: "iapmesh get recordings" + flags}
	if invalid != nil {
		s.Heading = "Recordings"
		s.Alert = &ui.Note{Class: "urgent", Head: "The search did not run.", Text: ui.Sentence(invalid.Error())}
		return s, nil
	}

	r.RecordSearch(audit.ActionSearch, &iapmeshv1.QueryRequest{Kind: string(collect.Events), FirstEvents: true,
		User: f.User, Route: f.Route, Text: f.Server, From: f.From, To: f.To})
	mesh, done := auditview.Searcher(r.Env, r.View, auditview.SearchTimeout)
	defer done()
	page, err := recordings.List(r.Context(), mesh, f)
	if err != nil {
		s.Heading, s.Lead = "The recordings cannot be listed", ui.Sentence(err.Error())
		return s, nil
	}

	restarts := recordings.Restarts(r.Context(), mesh, page.Recordings)
	for _, rec := range page.Recordings {
		addRecording(r, rows, rec, restarts[rec.Node])
	}
	data.Missing = append(page.Missing, auditview.SilentProxies(r)...)
	rows.Pages = timePager(r, ui.Count(len(rows.Rows), "recording"), "Search older recordings", page.Older.UTC())
	s.Heading, s.Lead = recordingsHeading(len(rows.Rows), rows.Pages != nil, flags != "", f.User)
	return s, nil
}

func recordingsHeading(rows int, paged, filtered bool, user string) (heading, lead string) {
	lead = "Session recordings of terminals, commands, database connections and tool calls, newest first. " +
		"Only owners can open a recording, and every view is recorded in the audit log."
	switch {
	case paged && rows == 0:
		return "No recordings on this page", "Each page searches only part of the log. Older recordings may match."
	case paged:
		return "Recordings", lead
	case rows > 0:
		return ui.Count(rows, "recording"), lead
	case user == "" && filtered:
		return "No matching recordings", "New recordings appear within a few seconds."
	case filtered:
		return "No matching recordings",
			"Enter the user's full email address. New recordings appear within a few seconds."
	}
	return "No recordings yet", "SSH and database routes record commands and statements. With audit: " +
		"{content: true}, a route also records terminal output and tool arguments."
}

func addRecording(r *web.Request, t *ui.Table, rec recordings.Recording, restarted time.Time) {
	id, link := shortRequestID(rec.RequestID), "/requests/"+url.PathEscape(rec.RequestID)
	server := ui.Cell{Text: ui.Clip(cmp.Or(rec.Server, "Unknown"))}
	if rec.Account != "" {
		server.Small = ui.Clip("as " + rec.Account)
	}
	open := &ui.Action{Text: "Details", URL: link, Class: "quiet", Hidden: escape.Lines(id)}
	if r.HasRole(keyring.Owner) {
		open.Text, open.URL = "Read", recordingLink(rec.RequestID)
		if rec.Kind == "terminal" {
			open.Text = "Play"
		}
	}
	t.Add(ui.Cell{Text: ui.ExactTime(rec.Time, r.Now()), Small: id, SmallLink: link},
		ui.Cell{Text: ui.Clip(cmp.Or(rec.User, "Not signed in"))},
		ui.Cell{Text: ui.Clip(rec.Route), Small: ui.Capitalize(rec.Kind)},
		server, connectedFor(r, rec, restarted), ui.Cell{Action: open})
}

// connectedFor returns a cell that shows how long the proxy held the connection open, or why that is unknown.
// restarted is when the proxy last started.
func connectedFor(r *web.Request, rec recordings.Recording, restarted time.Time) ui.Cell {
	n, name := r.View.Keyring.Node(rec.Node), r.NodeName(rec.Node)
	switch {
	case rec.DurationMS > 0:
		return ui.Cell{Text: replay.Clock(time.Duration(rec.DurationMS) * time.Millisecond)}
	case restarted.After(rec.Time):
		return ui.Cell{State: ui.Off, Text: "Ended, time unknown", Small: name + " has restarted since"}
	case n == nil || web.IsGone(n):
		return ui.Cell{State: ui.Off, Text: "Ended, time unknown", Small: name + " is no longer in the mesh"}
	case !web.IsResponding(n, r.NodeStatus(n)) && !r.NoLeader:
		return ui.Cell{State: ui.Warn, Text: "Probably interrupted", Small: name + " is not responding"}
	}
	return ui.Cell{Text: "Still open, or not fully stored yet"}
}
