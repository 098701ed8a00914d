package accesspages

import (
	"bytes"
	"cmp"
	"context"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/units"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
)

// reviewWithin limits the time to compute a review, and the time to download it.
const reviewWithin = time.Minute

// reviewer serves the access review. A review is held in memory, so each node computes one at a time.
type reviewer struct{ turn chan struct{} }

type reviewPage struct {
	Periods, Filters  []ui.Option
	Incomplete, Notes []string
	Rows              *ui.Table
}

// reviewQuery returns the period and the filter that a request asks for.
func reviewQuery(r *web.Request) (period, show string) {
	return cmp.Or(r.URL.Query().Get("since"), "90d"), r.URL.Query().Get("show")
}

func (v reviewer) report(r *web.Request) (*access.Report, error) {
	period, show := reviewQuery(r)
	length, err := units.Duration(period)
	if err != nil || show != "" && show != "unused" {
		return nil, fault.New(fault.Invalid, "choose a period, such as 90d, and either all or unused access")
	}

	ctx, cancel := context.WithTimeout(r.Context(), reviewWithin)
	defer cancel()
	select {
	case v.turn <- struct{}{}:
		defer func() { <-v.turn }()
	case <-ctx.Done():
		return nil, fault.New(fault.Exhausted, "other reviews are running on this node: try again in a minute")
	}

	mesh := &access.Mesh{API: r.LeaderConn(), Now: r.Now}
	report, err := mesh.Report(ctx,
		access.ReportRequest{Since: r.Now().Add(-length), Nodes: r.Status().Nodes, Ask: askUsage(r)})
	if err == nil && show == "unused" {
		report.KeepUnused()
	}
	return report, err
}

func (v reviewer) show(r *web.Request) (*web.Page, error) {
	report, err := v.report(r)
	if err != nil {
		return nil, err
	}

	period, show := reviewQuery(r)
	periods := []string{"30d", "30 days", "90d", "90 days", "180d", "180 days", "365d", "365 days"}
	if !slices.Contains(periods, period) {
		periods = append(periods, period, period)
	}
	data := reviewPage{Periods: ui.Options(period, periods...), Notes: report.Notes,
		Filters: ui.Options(show, "", "All access", "unused", "Unused access"),
		Rows: &ui.Table{Columns: []string{"Who", "Application", "Rule", "Granted by", "Last used", "Used"},
			Empty: "No rule grants access."}}
	for _, text := range report.Incomplete {
		data.Incomplete = append(data.Incomplete, r.Humanize(text))
	}

	shown, pages := web.Paginate(r, "skip", report.Rows)
	data.Rows.Pages = pages
	for _, row := range shown {
		data.Rows.Add(reviewCells(row, r.Now())...)
	}

	command := "iapmesh access --all --since " + period
	lead := ui.Count(len(report.Rows), "row") + ": " + ui.Number(report.Count(access.UsedNo)) + " unused, " +
		ui.Number(report.Count(access.UsedUnknown)) + " unknown."
	if show != "" {
		command, data.Rows.Empty = command+" --unused", "No access is known to be unused."
		lead = ui.Count(len(report.Rows), "row") + " known to be unused."
	}
	return &web.Page{Section: "Users", Title: "Access review", Heading: "Access review", Lead: lead, Wide: true,
		Data: data, Command: command}, nil
}

func reviewCells(row access.ReportRow, now time.Time) []ui.Cell {
	when := func(at time.Time) string {
		if at.IsZero() {
			return ""
		}
		return ui.Time(at, now)
	}

	who := ui.Cell{Text: escape.Lines(row.Name), Link: ui.UserURL(row.Name)}
	switch {
	case row.Kind == access.KindRule:
		who = ui.Cell{Text: "The whole rule"}
	case row.Kind == access.KindPerson && row.SignedInAt.IsZero():
		who.Link, who.Small = "", "dormant"
	}

	route := ui.Cell{Text: row.Route, Link: ui.RouteURL(row.Route)}
	if row.Account != "" {
		route.Small = "as " + escape.Lines(row.Account)
	}

	used := map[string]ui.Cell{access.UsedYes: {Text: "Yes"}, access.UsedNo: {Text: "No", State: ui.Warn},
		access.UsedUnknown: {Text: "Unknown", State: ui.Off}}
	return []ui.Cell{who, route,
		{Text: escape.Lines(ui.Capitalize(row.Why)), Small: escape.Lines(row.Rule), Wraps: true},
		{Text: escape.Lines(row.GrantedBy), Small: when(row.GrantedAt), Wraps: true},
		{Text: when(row.LastUsedAt), Small: row.Note, Wraps: true},
		used[row.Used]}
}

// export sends the rows of the review page as a CSV file.
func (v reviewer) export(r *web.Request) {
	report, err := v.report(r)
	file := bytes.NewBufferString("\uFEFF") // Excel needs a byte order mark to detect UTF-8
	if err == nil {
		err = report.WriteCSV(file)
	}
	if err != nil {
		r.Fail(err)
		return
	}

	name := "access-review-" + report.At.Format("20060102T150405Z")
	if len(report.Incomplete) > 0 {
		name += "-INCOMPLETE"
	}
	h := r.Writer.Header()
	h.Set("Content-Type", "text/csv; charset=utf-8")
	h.Set("Content-Disposition", `attachment; filename="`+name+`.csv"`)
	h.Set("Content-Length", strconv.Itoa(file.Len())) // lets the browser detect a truncated download
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Cross-Origin-Resource-Policy", "same-origin")
	h.Set("Cache-Control", "no-store")

	_ = http.NewResponseController(r.Writer).SetWriteDeadline(time.Now().Add(reviewWithin)) // always supported

	_, _ = file.WriteTo(r.Writer) // fails only if the browser is gone
}
