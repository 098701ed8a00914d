package console

import (
	"cmp"
	"net/url"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/auditread/recordings"
	"github.com/iapmesh/iapmesh/internal/auditread/replay"
	"github.com/iapmesh/iapmesh/internal/text/units"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type recordingsPage struct {
	User, Server, First, Last string
	Routes                    []option
	Missing                   []string
	Recordings                *table
}

// recordingsFilter is what the address asks for, also as flags of the command line.
func (v *visit) recordingsFilter() (f recordings.Filter, flags string, err error) {
	query := v.r.URL.Query()
	f = recordings.Filter{User: strings.TrimSpace(query.Get("user")), Route: query.Get("route"),
		Server: strings.TrimSpace(query.Get("server")), Limit: rowsOnPage}
	flag := func(name, value string) {
		if value != "" {
			flags += " --" + name + " " + word(value)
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

func (v *visit) recordings() (*screen, error) {
	f, flags, invalid := v.recordingsFilter()
	query := v.r.URL.Query()
	rows := &table{Columns: []string{"Began", "User", "Route", "Server", "Connected for", ""}}
	data := &recordingsPage{User: f.User, Server: f.Server, First: query.Get("first"), Last: query.Get("last"),
		Routes: options(f.Route, "", "All"), Recordings: rows}
	for _, r := range v.view.Config.Routes {
		if r.Audit.Content || r.SSH != nil || r.Postgres != nil || r.MySQL != nil {
			data.Routes = append(data.Routes, options(f.Route, r.Name, r.Name)...)
		}
	}
	if !slices.ContainsFunc(data.Routes, func(o option) bool { return o.Chosen }) { // it records no more
		data.Routes = append(data.Routes, options(f.Route, f.Route, printable(f.Route))...)
	}
	s := &screen{Section: "Audit", Title: "Recordings", Data: data,
		Command: "iapmesh get recordings" + flags}
	if invalid != nil {
		s.Heading = "Recordings"
		s.Alert = &note{Class: "urgent", Head: "The search did not run.", Text: sentence(invalid.Error())}
		return s, nil
	}

	v.recordSearch(audit.ActionSearch, &iapmeshv1.QueryRequest{Kind: string(collect.Events), FirstEvents: true,
		User: f.User, Route: f.Route, Text: f.Server, From: f.From, To: f.To})
	mesh, done := v.searcher(v.view, searchWithin)
	defer done()
	page, err := recordings.List(v.r.Context(), mesh, f)
	if err != nil {
		s.Heading, s.Lead = "The recordings cannot be listed", sentence(err.Error())
		return s, nil
	}
	restarts := recordings.Restarts(v.r.Context(), mesh, page.Recordings)
	for _, r := range page.Recordings {
		v.addRecording(rows, r, restarts[r.Node])
	}
	data.Missing = append(page.Missing, v.silentProxies()...)
	paged := query.Get("before") != ""
	if paged || !page.Older.IsZero() {
		rows.Pages = &pager{Text: count(len(rows.Rows), "recording") + " on this page"}
	}
	if paged {
		rows.Pages.Previous = cell{Text: "Show the newest", Link: v.link("before", "")}
	}
	if !page.Older.IsZero() {
		rows.Pages.Next = cell{Text: "Search older recordings",
			Link: v.link("before", page.Older.UTC().Format(time.RFC3339Nano))}
	}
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
		return count(rows, "recording"), lead
	case user == "" && filtered:
		return "No matching recordings", "New recordings appear within a few seconds."
	case filtered:
		return "No matching recordings",
			"Enter the user's full email address. New recordings appear within a few seconds."
	}
	return "No recordings yet", "SSH and database routes record commands and statements. With audit: " +
		"{content: true}, a route also records terminal output and tool arguments."
}

func (v *visit) addRecording(t *table, r recordings.Recording, restarted time.Time) {
	id, link := shortRequestID(r.RequestID), "/requests/"+url.PathEscape(r.RequestID)
	server := cell{Text: clip(cmp.Or(r.Server, "Unknown"))}
	if r.Account != "" {
		server.Small = clip("as " + r.Account)
	}
	open := &action{Text: "Details", URL: link, Class: "quiet", Hidden: printable(id)}
	if v.may(keyring.Owner) {
		open.Text, open.URL = "Read", recordingLink(r.RequestID)
		if r.Kind == "terminal" {
			open.Text = "Play"
		}
	}
	t.add(cell{Text: exactly(r.Time, v.cfg.Now()), Small: id, SmallLink: link},
		cell{Text: clip(cmp.Or(r.User, "Not signed in"))}, cell{Text: clip(r.Route), Small: capital(r.Kind)},
		server, v.connectedFor(r, restarted), cell{Action: open})
}

// connectedFor says how long the proxy held the connection open, or why that is unknown. restarted is when
// the proxy last started.
func (v *visit) connectedFor(r recordings.Recording, restarted time.Time) cell {
	n, name := v.view.Keyring.Node(r.Node), v.nodeName(r.Node)
	switch {
	case r.DurationMS > 0:
		return cell{Text: replay.Clock(time.Duration(r.DurationMS) * time.Millisecond)}
	case restarted.After(r.Time):
		return cell{State: off, Text: "Ended, time unknown", Small: name + " has restarted since"}
	case n == nil || gone(n):
		return cell{State: off, Text: "Ended, time unknown", Small: name + " is no longer in the mesh"}
	case !answers(n, v.statusOf(n)) && !v.noLeader:
		return cell{State: warning, Text: "Probably interrupted", Small: name + " is not responding"}
	}
	return cell{Text: "Still open, or not fully stored yet"}
}
