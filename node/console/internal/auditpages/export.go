package auditpages

import (
	"bufio"
	"io"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/auditview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
)

// An export is held in memory, so its size is limited and each node runs only one at a time.
const (
	pathExport   = "/audit.csv"
	maxExport    = 10_000
	exportWithin = time.Minute // the write deadline for the download
)

// exportAuditLog sends search results as a CSV file.
func (h *handlers) exportAuditLog(r *web.Request) {
	req, _, flags, err := parseSearch(r)
	if err != nil {
		r.Fail(err)
		return
	}

	select {
	case h.exports <- struct{}{}:
		defer func() { <-h.exports }()
	default:
		r.Fail(fault.New(fault.Exhausted, "another export is running on this node: try again in a minute"))
		return
	}

	mesh, done := auditview.Searcher(r.Env, r.View, auditview.SearchTimeout)
	defer done()
	req.Limit = maxExport
	r.RecordSearch(audit.ActionExport, req)
	plan, err := planSearch(r, mesh, req)
	if err != nil {
		r.Fail(err)
		return
	}
	found, err := mesh.Search(r.Context(), plan.Request)
	if err != nil {
		r.Fail(err)
		return
	}

	caveats := slices.Concat(sentences(plan.Unknown), auditview.MissingNotes(r, mesh, found, req.To),
		gapsOf(plan, found), filterWarnings(r, req))
	if r.NoLeader {
		caveats = append(caveats, "No leader is responding, so it is unknown whether all proxies have sent "+
			"their records.")
	}
	writeExport(r, found, caveats, "iapmesh query audit --limit 0 -o csv"+flags)
}

// writeExport writes the CSV file. If records are missing, this is flagged in the file's name and first rows.
// command is the CLI command for a full export. Terminal output is omitted, but counts toward the limit.
func writeExport(r *web.Request, found *access.Found, caveats []string, command string) {
	if count := uint64(len(found.Records)); count < found.Matches {
		caveats = append(caveats, "This file covers only the newest "+ui.Number(count)+" of "+
			ui.Count(found.Matches, "record")+". Choose a shorter date range, or run: "+command)
	}

	name := "audit-" + r.Now().UTC().Format("20060102T150405Z")
	if len(caveats) > 0 {
		name += "-INCOMPLETE"
	}

	// Errors are ignored here: byteCounter has none, and bufio.Writer keeps its first error for Flush.
	write := func(out io.Writer) {
		_, _ = io.WriteString(out, "\uFEFF") // Excel needs a byte order mark to detect UTF-8
		_ = auditread.WriteCSVHeader(out)
		for _, why := range caveats {
			_ = auditread.WriteCSVIncomplete(out, r.Now(), why)
		}
		for i := range found.Records {
			record := &found.Records[i]
			if !access.OfTerminal(&record.Record) {
				_ = auditread.WriteCSV(out, record.ID, r.NodeName(record.Node), &record.Record)
			}
		}
	}

	var size byteCounter
	write(&size)
	h := r.Writer.Header()
	h.Set("Content-Type", "text/csv; charset=utf-8")
	h.Set("Content-Disposition", `attachment; filename="`+name+`.csv"`)
	h.Set("Content-Length", strconv.Itoa(int(size))) // lets the browser detect a truncated download
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Cross-Origin-Resource-Policy", "same-origin")
	h.Set("Cache-Control", "no-store")

	_ = http.NewResponseController(r.Writer).SetWriteDeadline(time.Now().Add(exportWithin)) // always supported
	buffered := bufio.NewWriterSize(r.Writer, 32<<10)
	write(buffered)
	_ = buffered.Flush() // fails only if the connection to the browser is lost
}

type byteCounter int

func (c *byteCounter) Write(p []byte) (int, error) {
	*c += byteCounter(len(p))
	return len(p), nil
}
