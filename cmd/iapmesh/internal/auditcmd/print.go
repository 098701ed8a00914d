package auditcmd

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/audit/auditsummary"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/node/access"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// recordPrinter prints audit records. On a terminal, it prints a requestTable by default. Otherwise it prints
// one record per line, but may split the record of a short request into a decision line and an outcome line.
type recordPrinter struct {
	c     *cli.Context
	asked *iapmeshv1.QueryRequest
	name  func(node string) string
	paint func(cli.Style, string) string
	table *requestTable // nil unless the output is a table for a terminal
}

// newRecordPrinter returns a recordPrinter. For CSV output, it also writes the header. The caller must
// call finish after the last record.
func newRecordPrinter(
	ctx context.Context, c *cli.Context, asked *iapmeshv1.QueryRequest, status *iapmeshv1.Status,
) (*recordPrinter, error) {
	p := &recordPrinter{c: c, asked: asked, name: cli.NodeNames(status),
		paint: cli.Painter(cli.IsTerminal(c.Stdout))}
	if c.Output == "csv" {
		return p, auditread.WriteCSVHeader(c.Stdout)
	}

	if c.Output == "table" && !c.Wide && cli.IsInteractive(c.Stdout) {
		p.table = &requestTable{out: c.Stdout, paint: p.paint, follow: asked.Follow,
			names: auditsummary.Names{Node: p.name, Key: keyNames(ctx, c)}}
	}
	return p, nil
}

// keyNames returns a function that maps a key's ID to its name, or to "" if the name is unknown.
func keyNames(ctx context.Context, c *cli.Context) func(id string) string {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second) // names are not worth waiting for a leader
	defer cancel()

	// On error, the table shows the IDs.
	resp, _ := cli.Unary(ctx, c, iapmeshv1.KeyServiceClient.ListKeys, &iapmeshv1.ListKeysRequest{})

	names := map[string]string{}
	for _, k := range resp.GetKeys() {
		names[k.Id] = k.Name
	}
	return func(id string) string { return names[id] }
}

// stream prints the rows that the table holds back, until ctx ends. It is needed only with --follow.
func (p *recordPrinter) stream(ctx context.Context) {
	if p.table != nil && p.table.follow {
		p.table.run(ctx)
	}
}

// finish prints the remaining rows of the table, if there is one.
func (p *recordPrinter) finish() error {
	if p.table == nil {
		return nil
	}

	truncated, err := p.table.flush()
	if truncated {
		p.c.Note("Some values are truncated. To see every field in full, add -o wide.")
	}
	return err
}

func (p *recordPrinter) print(r *iapmeshv1.QueryResponse) error {
	if c := p.c; c.Output != "table" && c.Output != "csv" {
		c.Watching = true
		return c.Print(struct {
			ID     string          `json:"id"`
			Record json.RawMessage `json:"record"`
		}{r.Id, r.Record}, nil)
	}

	record, err := audit.Decode(r.Record)
	if err != nil {
		return err
	}
	if p.c.Output == "csv" {
		return auditread.WriteCSV(p.c.Stdout, r.Id, p.name(record.Node), &record)
	}
	if p.table != nil {
		return p.table.add(r.Id, &record)
	}
	_, err = fmt.Fprint(p.c.Stdout, p.lines(record))
	return err
}

// lines formats a record for a pipe or -o wide. The outcome of a short request gets its own line, as for a
// long request, unless the search filters on decisions. In that case, the decision's line includes the status
// and size.
func (p *recordPrinter) lines(record audit.Record) string {
	asked := p.asked
	decisionFilters := asked.User + asked.Decision + asked.ProvisioningKey + asked.SessionId +
		asked.SourceAddress + asked.Path + asked.Text + asked.Device
	split := asked.Errors || asked.Kind == string(audit.KindOutcome) ||
		asked.Kind != string(audit.KindDecision) && decisionFilters == ""
	if !record.HasOutcome() || !split {
		return p.line(&record) + "\n"
	}

	elapsed := time.Duration(record.DurationMS * float64(time.Millisecond))
	outcome := audit.Record{
		Kind: audit.KindOutcome, Time: record.Time.Add(elapsed),
		RequestID: record.RequestID, Status: record.Status, DurationMS: record.DurationMS,
		BytesIn: record.BytesIn, BytesOut: record.BytesOut, Node: record.Node, Region: record.Region,
	}
	if asked.Kind == string(audit.KindOutcome) {
		return p.line(&outcome) + "\n"
	}

	record.Status, record.DurationMS, record.BytesIn, record.BytesOut = 0, 0, 0, 0
	return p.line(&record) + "\n" + p.line(&outcome) + "\n"
}

func (p *recordPrinter) line(r *audit.Record) string {
	facts, kind := auditfacts.Of(r), r.Kind
	if r.IsEvent() {
		kind = auditfacts.KindEvent
	}
	parts := []string{r.Time.UTC().Format("2006-01-02T15:04:05.000Z"), fmt.Sprintf("%-10s", kind)}
	add := func(s cli.Style, text string) {
		if text != "" {
			parts = append(parts, p.paint(s, escape.Line(text)))
		}
	}

	switch facts.Decision {
	case audit.Allow:
		add(cli.Green, audit.Allow)
	case audit.Deny:
		add(cli.Red, audit.Deny)
	}
	add(cli.Bold, cmp.Or(facts.Email, facts.Subject))
	add(cli.Plain, strings.TrimSpace(r.Method+" "+r.Host+r.Path))
	if r.Kind == audit.KindOutcome {
		add(cli.Dim, "of request "+r.RequestID)
	}
	add(cli.Plain, responseText(r))
	add(cli.Plain, r.Reason)
	for _, text := range details(r) {
		add(cli.Plain, text)
	}

	if r.ContentHash != "" {
		add(cli.Dim, fmt.Sprintf("content_sha256=%.16s…", r.ContentHash))
	}
	for _, span := range []*audit.Span{r.Gap, r.Refusals} {
		if span != nil {
			add(cli.Yellow, fmt.Sprintf("%d times: %s", span.Count, span.Reason))
		}
	}
	for _, text := range origin(r, &facts) {
		add(cli.Dim, text)
	}
	add(cli.Dim, "at "+p.name(r.Node)+" ("+r.Region+")")
	return strings.Join(parts, "  ")
}

// responseText returns the status, duration and size, such as "200 in 3.2 ms, 64 bytes out".
func responseText(r *audit.Record) string {
	text := ""
	if r.Status != 0 {
		text = fmt.Sprint(r.Status)
		if r.Kind == audit.KindOutcome || r.HasOutcome() {
			text += fmt.Sprintf(" in %.1f ms", r.DurationMS)
		}
	}

	size := auditread.SizeText(r)
	if text != "" && size != "" {
		text += ", "
	}
	return text + size
}

// details returns a record's details as NAME=VALUE, omitting the details that already appear in its reason.
func details(r *audit.Record) (out []string) {
	if r.Kind == audit.KindGroups && r.Detail["groups"] == "" {
		out = append(out, "groups="+access.GroupsText(r.Actor.Groups))
	}

	inReason := []string{"nearest_policy", "missing", diag.DetailCause, diag.DetailGroupsUnknown}
	for _, name := range slices.Sorted(maps.Keys(r.Detail)) {
		if !slices.Contains(inReason, name) {
			out = append(out, name+"="+r.Detail[name])
		}
	}
	return out
}

// origin returns a record's route, source address and keys as NAME=VALUE, unless a detail already shows them.
func origin(r *audit.Record, facts *auditfacts.Facts) (out []string) {
	add := func(name, value string) {
		if value != "" && r.Detail[name] != value {
			out = append(out, name+"="+value)
		}
	}

	add("route", facts.Route)
	add("source", auditread.SourceText(facts))
	add("key", facts.CallerKey)
	add("node_key", facts.ServingKey)
	if facts.MintingKey != facts.ServingKey && facts.MintingKey != facts.CallerKey {
		add("minting_key", facts.MintingKey)
	}
	return out
}
