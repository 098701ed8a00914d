package console

import (
	"cmp"
	"net/url"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/recordings"
	"github.com/iapmesh/iapmesh/internal/replay"
	"github.com/iapmesh/iapmesh/internal/units"
	"github.com/iapmesh/iapmesh/keyring"
)

type recordingsPage struct {
	User, Server, Since, Until string
	Routes                     []option
	Missing                    []string
	Rows                       []recordingRow
	Pages                      *pager
}

type recordingRow struct {
	Began               moment
	User, Route, Server cell
	Length              string
	Open                action
}

// moment is a time as the element time wants it.
type moment struct{ RFC3339, Text string }

func (v *visit) moment(t time.Time) moment {
	return moment{t.UTC().Format(time.RFC3339), exactly(t, v.cfg.Now())}
}

// recordingsFilter is what the address asks for, also as flags of the command line.
func (v *visit) recordingsFilter() (f recordings.Filter, flags string) {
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
	if since, err := time.Parse(time.DateOnly, query.Get("since")); err == nil {
		f.From = timestamppb.New(since)
		flag("since", since.Format(time.RFC3339))
	}
	if until, err := time.Parse(time.DateOnly, query.Get("until")); err == nil {
		f.To = timestamppb.New(until.AddDate(0, 0, 1))
	}
	if before, err := units.Time(query.Get("before"), nil); err == nil {
		f.To = timestamppb.New(before)
	}
	if f.To != nil {
		flag("until", f.To.AsTime().Format(time.RFC3339Nano))
	}
	return f, flags
}

func (v *visit) recordings() (*screen, error) {
	f, flags := v.recordingsFilter()
	query := v.r.URL.Query()
	data := &recordingsPage{User: f.User, Server: f.Server, Since: query.Get("since"), Until: query.Get("until"),
		Routes: options(f.Route, "", "All")}
	for _, r := range v.view.Config.Routes {
		if r.Audit.Content || r.SSH != nil || r.Postgres != nil || r.MySQL != nil {
			data.Routes = append(data.Routes, options(f.Route, r.Name, r.Name)...)
		}
	}
	if !slices.ContainsFunc(data.Routes, func(o option) bool { return o.Chosen }) { // it records no more
		data.Routes = append(data.Routes, options(f.Route, f.Route, printable(f.Route))...)
	}
	s := &screen{Section: "Audit", Title: "Recordings", Data: data,
		Command: "iapmesh audit recordings" + flags}
	mesh, done := v.searcher(v.view, searchWithin)
	defer done()
	page, err := recordings.List(v.r.Context(), mesh, f)
	if err != nil {
		s.Heading, s.Lead = "The recordings cannot be listed", sentence(err.Error())
		return s, nil
	}
	for _, r := range page.Recordings {
		data.Rows = append(data.Rows, v.recordingRow(r))
	}
	data.Missing = append(page.Missing, v.silentProxies()...)
	paged := query.Get("before") != ""
	if paged || !page.Older.IsZero() {
		data.Pages = &pager{Text: count(len(data.Rows), "recording") + " on this page"}
	}
	if paged {
		data.Pages.Previous = cell{Text: "Show the newest", Link: v.link("before", "")}
	}
	if !page.Older.IsZero() {
		data.Pages.Next = cell{Text: "Search older recordings",
			Link: v.link("before", page.Older.UTC().Format(time.RFC3339Nano))}
	}
	s.Heading, s.Lead = recordingsHeading(len(data.Rows), data.Pages != nil, flags != "")
	return s, nil
}

func recordingsHeading(rows int, paged, filtered bool) (heading, lead string) {
	lead = "Terminals, commands, connections to databases and calls of tools, the newest first. Only owners " +
		"can open a recording, and the audit log records each time that they do."
	switch {
	case paged && rows == 0:
		return "No recording on this page", "One page searches only a part of the log. Older recordings may match."
	case paged:
		return "Recordings", lead
	case rows > 0:
		return count(rows, "recording"), lead
	case filtered:
		return "No recording matches",
			"Give the whole address of a user. A new recording arrives after a few seconds."
	}
	return "No recording yet", "Routes for SSH and databases record commands and statements. With " +
		"audit: {content: true}, a route also records the output of terminals and the arguments of tools."
}

func (v *visit) recordingRow(r recordings.Recording) recordingRow {
	row := recordingRow{Began: v.moment(r.Time),
		User:   cell{Text: printable(clip(cmp.Or(r.User, "Not signed in")))},
		Route:  cell{Text: printable(clip(r.Route)), Small: capital(r.Kind)},
		Server: cell{Text: printable(clip(cmp.Or(r.Server, "Not known")))},
		Open:   action{Text: "Details", URL: "/requests/" + url.PathEscape(r.RequestID)}}
	if r.Account != "" {
		row.Server.Small = printable(clip("as " + r.Account))
	}
	if r.DurationMS > 0 {
		row.Length = replay.Clock(time.Duration(r.DurationMS) * time.Millisecond)
	}
	if v.may(keyring.Owner) {
		row.Open = action{Text: "Read", URL: recordingLink(r.RequestID)}
		if r.Kind == "terminal" {
			row.Open.Text = "Play"
		}
	}
	return row
}
