package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/auditread"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
	"github.com/iapmesh/iapmesh/internal/text/units"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func newAuditCommand(c *cli) *cobra.Command {
	return group("audit", "Read and verify the audit log", newAuditQueryCommand(c), newAuditVerifyCommand(c),
		newAuditAcceptLossCommand(c), newAuditRecordingCommand(c), newAuditRecordingsCommand(c))
}

// auditFilter are the flags that select records.
type auditFilter struct {
	req          iapmeshv1.QueryRequest
	since, until string
	node, key    string
	aggregator   string
	membership   string
}

func newAuditQueryCommand(c *cli) *cobra.Command {
	var f auditFilter
	cmd := &cobra.Command{
		Use: "query [TEXT]", Short: "Show decisions, sign-ins and changes, the newest last",
		Long: `Show records of the audit log: decisions, sign-ins, and changes by administrators. The newest record is the
last one. TEXT is a user, a request id, a session id, a source address, a path or the id of a provisioning
key. The first 8 characters of a request id or a session id are enough. With --kind event, TEXT can also be
a part of a statement or a command, in any letter case. Recorded content is never searched.

A time is written like 2026-11-24T09:00:00Z, or as how long ago: 15m, 36h. With -o json, each record is one
line: {"id": "NODE/RUN/NUMBER", "record": {…}}. With -o csv, each record is one row. Text that a spreadsheet
would read as a formula gets an apostrophe in front.

Kinds: decision, outcome, sign_in, sign_out, groups (of a user who signed in), join, rotation, revocation,
admin, refusals, run (a node started), gap (a node lost records), and forged (a node wrote a record that it
may not write). Events, such as the pieces of a recording, are shown only with --kind event.`,
		Example: `  iapmesh audit query --decision deny --follow
  iapmesh audit query 4f1c20b7
  iapmesh audit query --route billing --path /admin --source 203.0.113.0/24
  iapmesh audit query --user ana@example.com --since 24h
  iapmesh audit query --kind event --since 24h "drop table"
  iapmesh audit query --membership 3f9c21ab --limit 0
  iapmesh audit query --key us-east-proxies --limit 0 -o json
  iapmesh audit query --route billing --since 720h --limit 0 -o csv > billing.csv`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 {
				f.req.Text = args[0]
			}
			f.req.Newest = f.req.Limit > 0
			query := c.queryAudit
			if cmd.Flags().Changed("membership") {
				query = func(ctx context.Context, f *auditFilter) (int, error) { return c.queryMembership(ctx, cmd, f) }
			}
			shown, err := query(cmd.Context(), &f)
			if err == nil && shown == 0 && c.output == "table" && !f.req.Follow {
				c.note("No record matches. A new record arrives after some seconds.")
				if f.req.Text != "" && f.req.Kind == "" {
					c.note("To search statements and commands, add --kind event.")
				}
			}
			if err == nil && shown == 0 && !f.req.Follow {
				for _, text := range c.filterHints(cmd.Context(), f.req.User, f.req.Route) {
					c.note("%s", text)
				}
			}
			if err == nil && shown == int(f.req.Limit) && f.req.Newest && !cmd.Flags().Changed("limit") {
				text := fmt.Sprintf("Only the newest %d records are shown. --limit 0 shows all.", shown)
				c.note("%s", text)
				if c.output == "csv" {
					return auditread.WriteCSVIncomplete(c.stdout, time.Now(), text)
				}
			}
			return err
		},
	}
	flags := cmd.Flags()
	flags.StringVar(&f.req.User, "user", "", "only records of this user: `SUBJECT` or e-mail address")
	flags.StringVar(&f.req.Route, "route", "", "only records of this `ROUTE`")
	flags.StringVar(&f.req.Decision, "decision", "", "only this `DECISION`: allow or deny")
	flags.StringVar(&f.key, "key", "", "only decisions of nodes and sessions that come from this provisioning `KEY`")
	flags.StringVar(&f.node, "node", "", "only records of this `NODE`")
	flags.StringVar(&f.req.Kind, "kind", "", "only records of this `KIND`")
	flags.StringVar(&f.req.RequestId, "request", "", "only records of the request with this `ID`, which is on each error page")
	flags.StringVar(&f.membership, "membership", "",
		"the request for a temporary group with this `ID`, and all that its user did as a member")
	flags.StringVar(&f.req.SessionId, "session", "", "only records of the session with this `ID`")
	flags.StringVar(&f.req.SourceAddress, "source", "", "only requests from this `ADDRESS` or network")
	flags.StringVar(&f.req.Path, "path", "", "only requests for this `PATH` and all below it")
	flags.StringVar(&f.since, "since", "", "only records from this `TIME` on")
	flags.StringVar(&f.until, "until", "", "only records before this `TIME`")
	flags.Uint32VarP(&f.req.Limit, "limit", "n", 100, "show at most this many of the newest records; 0: all")
	flags.BoolVarP(&f.req.Follow, "follow", "f", false, "continue with new records as they arrive")
	flags.StringVar(&f.aggregator, "aggregator", "", "ask only this aggregator `NODE` (default: all)")
	return cmd
}

// parseTime reads a moment: a time, a date, or how long before now.
func parseTime(flag, text string, now time.Time) (*timestamppb.Timestamp, error) {
	if text == "" {
		return nil, nil
	}
	if at, err := units.Time(text, time.Local); err == nil {
		return timestamppb.New(at), nil
	}
	if ago, err := units.Duration(text); err == nil && ago >= 0 {
		return timestamppb.New(now.Add(-ago)), nil
	}
	return nil, usagef("--%s %.40q: want a time such as 2026-11-24T09:00:00Z, or how long ago, such as 15m",
		flag, text)
}

// queryAudit prints the records that match, and returns how many.
func (c *cli) queryAudit(ctx context.Context, f *auditFilter) (shown int, err error) {
	if d := f.req.Decision; d != "" && d != audit.Allow && d != audit.Deny {
		return 0, usagef("--decision %.40q: want allow or deny", d)
	}
	for flag, id := range map[string]string{"request": f.req.RequestId, "session": f.req.SessionId} {
		if id != "" && len(id) < audit.ShortID {
			return 0, usagef("--%s %q: give at least the first %d characters", flag, id, audit.ShortID)
		}
	}
	if err := spelling.OfUser(f.req.User).Check(); err != nil && strings.ContainsAny(f.req.User, "/@") {
		c.note("warning: --user: %v", err) // a record may still have such a name
	}
	now := time.Now()
	if f.req.From, err = parseTime("since", f.since, now); err != nil {
		return 0, err
	}
	if f.req.To, err = parseTime("until", f.until, now); err != nil {
		return 0, err
	}
	if f.req.From != nil && f.req.To != nil && !f.req.From.AsTime().Before(f.req.To.AsTime()) {
		c.note("warning: the range is empty, because --until is not later than --since. --until excludes its " +
			"own time: for one whole day, give it the next day.")
	}
	status, err := c.status(ctx)
	if err != nil {
		return 0, err
	}
	aggregators, err := pickAggregators(status, f.aggregator)
	if err != nil {
		return 0, err
	}
	if f.node != "" {
		if f.req.Node, err = c.logOf(status, f.node); err != nil {
			return 0, err
		}
	}
	if f.key != "" {
		key, err := c.getKey(ctx, f.key)
		if err != nil {
			return 0, err
		}
		f.req.ProvisioningKey = key.Key.Id
	}
	records, err := c.newRecordPrinter(&f.req, status)
	if err != nil {
		return 0, err
	}
	var request []*iapmeshv1.QueryResponse
	explains := f.req.RequestId != "" && c.output == "table" && !f.req.Follow
	err = c.askAggregators(ctx, aggregators, &f.req, func(r *iapmeshv1.QueryResponse) error {
		shown++
		if explains {
			request = append(request, r)
			return nil
		}
		return records.print(r)
	})
	if err != nil && c.output == "csv" { // the file outlasts the message and the exit status
		err = errors.Join(err, auditread.WriteCSVIncomplete(c.stdout, now, err.Error()))
	}
	if explains {
		err = errors.Join(records.explain(request), err)
	}
	if err == nil && !f.req.Follow {
		err = c.warnOfSilentProxies(status, f.req.Node)
	}
	if err == nil && shown == 0 && f.req.RequestId != "" {
		err = noRequest(f.req.RequestId)
	}
	return shown, err
}

func hasRole(n *iapmeshv1.Node, role iapmeshv1.Role) bool { return slices.Contains(n.Roles, role) }

func trusted(n *iapmeshv1.Node) bool {
	return (&keyring.Node{State: state.NodeStateOf(n.State)}).Trusted()
}

// collects reports whether a node is an aggregator that can be asked.
func collects(n *iapmeshv1.Node) bool {
	return hasRole(n, iapmeshv1.Role_ROLE_AGGREGATOR) && n.State == iapmeshv1.NodeState_NODE_STATE_ACTIVE &&
		n.Addresses.GetMesh() != ""
}

// pickAggregators are the nodes that store audit logs: the named one, or all that are trusted.
func pickAggregators(s *iapmeshv1.Status, ref string) ([]*iapmeshv1.Node, error) {
	if ref != "" {
		n := findNode(s, ref)
		if n == nil || !hasRole(n.Node, iapmeshv1.Role_ROLE_AGGREGATOR) {
			return nil, fault.New(fault.NotFound, "no aggregator %q", ref)
		}
		if !trusted(n.Node) {
			return nil, fault.New(fault.Denied, "aggregator %s is %s: it is not asked", n.Node.Name,
				enumText(n.Node.State))
		}
		return []*iapmeshv1.Node{n.Node}, nil
	}
	var out []*iapmeshv1.Node
	for _, n := range s.Nodes {
		if collects(n.Node) {
			out = append(out, n.Node)
		}
	}
	if len(out) == 0 {
		return nil, hint(fault.New(fault.NotFound, "the mesh has no aggregator"),
			"Nodes keep their audit logs until there is one. Give a node this role: iapmesh node add-role NODE "+
				"aggregator. Or run a new node with --roles aggregator.")
	}
	return out, nil
}

// askAggregator streams the answer of one aggregator.
func (c *cli) askAggregator(ctx context.Context, n *iapmeshv1.Node, req *iapmeshv1.QueryRequest, each auditread.Each) error {
	err := c.client.CallNode(ctx, n.Id, n.Addresses.Mesh, auditread.QueryCall(req, each))
	if err != nil {
		err = fmt.Errorf("aggregator %s (%s): %w", n.Name, n.Addresses.Mesh, err)
		if fault.Is(err, fault.Unavailable) {
			return hint(err, "iapmesh status says whether the aggregator is down or has a damaged file. "+
				"While it is down, nodes keep their records.")
		}
		return err
	}
	return nil
}

// askAggregators asks all aggregators at once, and hands over each record once: as it comes while it follows
// or asks only one, else in the order of time.
func (c *cli) askAggregators(
	ctx context.Context, nodes []*iapmeshv1.Node, req *iapmeshv1.QueryRequest,
	each func(*iapmeshv1.QueryResponse) error,
) error {
	type timed struct {
		r  *iapmeshv1.QueryResponse
		at time.Time
	}
	var all []timed
	take, merge := auditread.Once(each), len(nodes) > 1 && !req.Follow
	if merge {
		take = auditread.Once(func(r *iapmeshv1.QueryResponse) error {
			var head struct{ Time time.Time }
			if err := json.Unmarshal(r.Record, &head); err != nil {
				return fault.New(fault.Internal, "record %s: %w", r.Id, err)
			}
			all = append(all, timed{r, head.Time})
			return nil
		})
	}
	waiting := c.await("the aggregators")
	defer waiting.stop()
	var mu sync.Mutex
	_, errs := auditread.AskAll(nodes, func(n *iapmeshv1.Node) (struct{}, error) {
		return struct{}{}, c.askAggregator(ctx, n, req, func(r *iapmeshv1.QueryResponse) error {
			mu.Lock()
			defer mu.Unlock()
			if !merge {
				waiting.stop()
			}
			return take(r)
		})
	})
	waiting.stop()
	if req.Follow && ctx.Err() != nil {
		return nil // to follow ends by being interrupted
	}
	all = auditread.Merge(all, func(t timed) time.Time { return t.at }, func(t timed) string { return t.r.Id })
	if limit := int(req.Limit); limit > 0 && len(all) > limit {
		all = all[len(all)-limit:]
	}
	for _, t := range all {
		if err := each(t.r); err != nil {
			return err
		}
	}
	return errors.Join(errs...)
}

// recordPrinter prints records, one a line; that of a short request as a decision and an outcome.
type recordPrinter struct {
	c     *cli
	asked *iapmeshv1.QueryRequest
	name  func(node string) string
	paint func(style, string) string
}

// newRecordPrinter prints what comes before the records.
func (c *cli) newRecordPrinter(asked *iapmeshv1.QueryRequest, status *iapmeshv1.Status) (*recordPrinter, error) {
	p := &recordPrinter{c: c, asked: asked, name: namesOf(status), paint: painter(terminal(c.stdout))}
	if c.output == "csv" {
		return p, auditread.WriteCSVHeader(c.stdout)
	}
	return p, nil
}

func (p *recordPrinter) print(r *iapmeshv1.QueryResponse) error {
	if c := p.c; c.output != "table" && c.output != "csv" {
		c.watching = true
		return c.print(struct {
			ID     string          `json:"id"`
			Record json.RawMessage `json:"record"`
		}{r.Id, r.Record}, nil)
	}
	record, err := audit.Decode(r.Record)
	if err != nil {
		return err
	}
	if p.c.output == "csv" {
		return auditread.WriteCSV(p.c.stdout, r.Id, p.name(record.Node), &record)
	}
	if !record.HasOutcome() {
		_, err = fmt.Fprintln(p.c.stdout, p.line(&record))
		return err
	}
	outcome := audit.Record{
		Kind: audit.KindOutcome, Time: record.Time.Add(time.Duration(record.DurationMS * float64(time.Millisecond))),
		RequestID: record.RequestID, Status: record.Status, DurationMS: record.DurationMS, Node: record.Node,
		Region: record.Region,
	}
	record.Status = 0
	lines := ""
	if p.asked.Kind != string(audit.KindOutcome) {
		lines = p.line(&record) + "\n"
	}
	if p.asked.Kind != string(audit.KindDecision) && p.asked.User+p.asked.Decision+p.asked.ProvisioningKey+
		p.asked.SessionId+p.asked.SourceAddress+p.asked.Path+p.asked.Text == "" {
		lines += p.line(&outcome) + "\n"
	}
	_, err = fmt.Fprint(p.c.stdout, lines)
	return err
}

func (p *recordPrinter) line(r *audit.Record) string {
	kind := r.Kind
	if r.IsEvent() {
		kind = collect.Events
	}
	parts := []string{r.Time.UTC().Format("2006-01-02T15:04:05.000Z"), fmt.Sprintf("%-10s", kind)}
	add := func(s style, text string) {
		if text != "" {
			parts = append(parts, p.paint(s, printable(text)))
		}
	}
	switch r.Decision {
	case audit.Allow:
		add(green, audit.Allow)
	case audit.Deny:
		add(red, audit.Deny)
	}
	add(bold, cmp.Or(r.Actor.Email, r.Actor.Subject))
	add(plain, strings.TrimSpace(r.Method+" "+r.Host+r.Path))
	if r.Kind == audit.KindOutcome {
		add(dim, "of request "+r.RequestID)
	}
	if r.Status != 0 {
		text := fmt.Sprint(r.Status)
		if r.Kind == audit.KindOutcome {
			text += fmt.Sprintf(" in %.1f ms", r.DurationMS)
		}
		add(plain, text)
	}
	add(plain, r.Reason)
	if r.Kind == audit.KindGroups && r.Detail["groups"] == "" {
		add(plain, "groups="+access.GroupsText(r.Actor.Groups))
	}
	for _, key := range slices.Sorted(maps.Keys(r.Detail)) {
		if key != "nearest_policy" && key != "missing" { // the reason has them
			add(plain, key+"="+r.Detail[key])
		}
	}
	if r.ContentHash != "" {
		add(dim, fmt.Sprintf("content_sha256=%.16s…", r.ContentHash))
	}
	for _, span := range []*audit.Span{r.Gap, r.Refusals} {
		if span != nil {
			add(yellow, fmt.Sprintf("%d times: %s", span.Count, span.Reason))
		}
	}
	add(dim, "at "+p.name(r.Node)+" ("+r.Region+")")
	return strings.Join(parts, "  ")
}
