package console

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"net/url"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/auditread"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// What pages show of the audit log without a search: see readings.

const (
	figuresEvery  = 10 * time.Second
	figuresWithin = time.Minute
	proofWithin   = time.Hour
	maxRefusals   = 20_000
	routesShown   = 4
	stillReading  = "The audit log is still being read."
)

// refusals are those of the last hour.
type refusals struct {
	Heading, Missing string
	Chart            *chart // nil: there are none
	Routes           []cell
	byRegion         map[string]int // nil: not known
}

func (v *visit) refusals() *refusals {
	c, view := v.Console, v.view
	r := v.readings.get(v.r.Context(), "refusals", figuresEvery, func(ctx context.Context) (any, error) {
		return c.readRefusals(ctx, view)
	})
	switch {
	case r.At.IsZero():
		return &refusals{Heading: "Refused in the last hour", Missing: stillReading}
	case r.Err != nil:
		return &refusals{Heading: "Refused in the last hour: unknown", Missing: sentence(r.Err.Error())}
	}
	out := *r.Value.(*refusals)
	out.Missing = strings.TrimSpace(v.ageOf(r) + " " + out.Missing)
	return &out
}

// ageOf says when a result was read, unless that was just now.
func (v *visit) ageOf(r result) string {
	if v.cfg.Now().Sub(r.At) < time.Minute {
		return ""
	}
	return "Last updated " + on(r.At, v.cfg.Now()) + "."
}

func (c *Console) readRefusals(ctx context.Context, view *state.View) (*refusals, error) {
	mesh, done := c.searcher(view, figuresWithin)
	defer done()
	from := c.cfg.Now().Add(-time.Hour)
	out := c.countedRefusals(ctx, view, from)
	if out == nil {
		found, err := mesh.Search(ctx, &iapmeshv1.QueryRequest{Kind: string(audit.KindDecision),
			Decision: audit.Deny, From: timestamppb.New(from), Limit: maxRefusals})
		if err != nil {
			return nil, err
		}
		out = foundRefusals(found, from)
	}
	if out.Chart == nil {
		return out, nil
	}
	changes, err := mesh.Search(ctx, &iapmeshv1.QueryRequest{Kind: string(audit.KindAdmin),
		From: timestamppb.New(from), Limit: 1000})
	if err != nil {
		return nil, err
	}
	for _, r := range changes.Records {
		if r.Detail["action"] == "apply" && r.Detail["changes"] != "" {
			out.Chart.addChange(r.Time)
		}
	}
	return out, nil
}

// countWithin is how long the aggregators get to count, before their records are searched.
const countWithin = 10 * time.Second

// countedRefusals has the aggregators count by their index. It returns nil unless all of them can.
func (c *Console) countedRefusals(ctx context.Context, view *state.View, from time.Time) *refusals {
	ctx, cancel := context.WithTimeout(ctx, countWithin)
	defer cancel()
	all, done := c.aggregators(view)
	defer done()
	req := &iapmeshv1.SummarizeRequest{Refusals: true, From: timestamppb.New(from)}
	answers, errs := summarize(ctx, all, req)
	if len(all) == 0 || errors.Join(errs...) != nil {
		return nil
	}
	counts, total := auditread.Refusals(answers)
	return showRefusals(counts, total, from)
}

func foundRefusals(found *access.Found, from time.Time) *refusals {
	var counts []*iapmeshv1.RefusalCount
	for _, r := range found.Records {
		counts = append(counts, &iapmeshv1.RefusalCount{Minute: r.Time.Unix() / 60, Route: r.Route,
			Region: r.Region, Who: cmp.Or(r.Actor.Email, r.Actor.Subject, r.SourceIP), Records: 1})
	}
	out := showRefusals(counts, found.Matches, from)
	out.Missing = printable(strings.Join(found.Missing, " "))
	if len(counts) > 0 && found.Matches > uint64(len(counts)) {
		out.Missing += " The other figures count only the newest " + number(len(counts)) + "."
	}
	return out
}

func showRefusals(counts []*iapmeshv1.RefusalCount, total uint64, from time.Time) *refusals {
	out := &refusals{Heading: "No requests were refused in the last hour", byRegion: map[string]int{}}
	if len(counts) == 0 {
		return out
	}
	out.Heading = count(total, "request") + agree(total, " was", " were") + " refused in the last hour"
	minutes := make([]uint64, 60)
	routes, users := map[string]int{}, map[string]map[string]int{}
	for _, c := range counts {
		n := int(min(c.Records, math.MaxInt32))
		minutes[min(max(time.Unix(c.Minute*60, 0).Sub(from)/time.Minute, 0), 59)] += uint64(n)
		out.byRegion[c.Region] += n
		if routes[c.Route] += n; users[c.Route] == nil {
			users[c.Route] = map[string]int{}
		}
		users[c.Route][c.Who] += n
	}
	out.Chart = newChart(chartData{Title: "Refused requests", From: from, Step: time.Minute, Values: minutes})
	names := mostFirst(routes)
	for _, route := range names[:min(len(names), routesShown)] {
		user := mostFirst(users[route])[0]
		line := cell{Text: clip(printable(cmp.Or(route, "no route"))), Small: number(routes[route]),
			Link: "/audit?answer=deny&route=" + url.QueryEscape(route)}
		if users[route][user] < routes[route] {
			line.Small += ", of which " + number(users[route][user])
		}
		line.Small += " by " + clip(printable(cmp.Or(user, "others")))
		out.Routes = append(out.Routes, line)
	}
	if others := len(names) - routesShown; others > 0 {
		out.Routes = append(out.Routes, cell{Text: count(others, "other route"), Link: "/audit?answer=deny"})
	}
	return out
}

func mostFirst(counts map[string]int) []string {
	return slices.SortedFunc(maps.Keys(counts), func(a, b string) int {
		return cmp.Or(cmp.Compare(counts[b], counts[a]), cmp.Compare(a, b))
	})
}

// activity says what was decided under the keys of a rotation chain in the last 24 hours.
func (v *visit) activity(chain []keyring.Branch) []cell {
	c, view := v.Console, v.view
	req := &iapmeshv1.SummarizeRequest{From: timestamppb.New(v.cfg.Now().Add(-24 * time.Hour))}
	for i, b := range slices.Backward(chain) {
		// Records name the key with which a node joined, however old it is.
		if len(req.ProvisioningKeys) < auditread.MaxKeys &&
			(len(b.Nodes) > 0 || i >= len(chain)-auditread.MaxKeys/2) {
			req.ProvisioningKeys = append(req.ProvisioningKeys, b.Key.ID)
		}
	}
	r := v.readings.get(v.r.Context(), "key/"+req.ProvisioningKeys[0], figuresEvery,
		func(ctx context.Context) (any, error) { return c.readActivity(ctx, view, req) })
	if r.At.IsZero() {
		return []cell{{Text: stillReading}}
	}
	var out []cell
	if text := r.Value.(string); text != "" {
		out = append(out, cell{Text: text, Small: v.ageOf(r)})
	}
	missing := v.silentProxies()
	if r.Err != nil {
		missing = append(missing, sentence(r.Err.Error()))
	}
	for _, text := range missing {
		out = append(out, cell{State: warning, Text: "Incomplete:", Small: text})
	}
	return out
}

// readActivity returns the total of the aggregators that answer, and why the others did not.
func (c *Console) readActivity(
	ctx context.Context, view *state.View, req *iapmeshv1.SummarizeRequest,
) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, figuresWithin)
	defer cancel()
	all, done := c.aggregators(view)
	defer done()
	if len(all) == 0 {
		return "", fault.New(fault.Unavailable, "the mesh has no aggregator")
	}
	answers, errs := summarize(ctx, all, req)
	decisions, signIns := map[string]uint64{}, uint64(0)
	for _, k := range auditread.TotalActivity(answers) {
		signIns += k.SignIns
		for _, d := range k.Decisions {
			decisions[d.Decision] += d.Records
		}
	}
	if !slices.Contains(errs, nil) {
		return "", errors.Join(errs...)
	}
	return fmt.Sprintf("%s allowed, %s refused, %s.", count(decisions[audit.Allow], "request"),
		number(decisions[audit.Deny]), count(signIns, "sign-in")), errors.Join(errs...)
}

// summarize asks all aggregators at once.
func summarize(
	ctx context.Context, all []collect.Source, req *iapmeshv1.SummarizeRequest,
) ([]auditread.Summary, []error) {
	return auditread.AskAll(all, func(a collect.Source) (auditread.Summary, error) {
		answer, err := auditread.AskSummary(ctx, a.Client.Summarize, req, len(all))
		if err != nil {
			err = fmt.Errorf("aggregator %s: %w", a.Node.Name, fault.FromStatus(err))
		}
		return answer, err
	})
}

const proofReading = "proof"

// beginProof has this node fetch and verify the whole log. It changes nothing, so viewers may.
func (v *visit) beginProof() (string, error) {
	v.recordSearch(audit.ActionExport, &iapmeshv1.FetchRequest{})

	c, view, token := v.Console, v.view, v.token
	accepted, unasked := v.acceptedLosses()
	v.readings.begin(v.r.Context(), proofReading, func(ctx context.Context) (any, error) {
		ctx, cancel := context.WithTimeout(ctx, proofWithin)
		defer cancel()
		all, done := c.aggregators(view)
		defer done()
		check := &collect.Check{Aggregators: all, Accepted: accepted}
		for _, a := range view.Keyring.Admins {
			check.Admins = append(check.Admins, state.AdminProto(a))
		}
		if unasked == nil {
			unasked = check.AwaitEnds(ctx, func() (*iapmeshv1.Status, error) { return c.statusFor(ctx, token) })
		}
		if unasked != nil { // the state has only the ends of nodes that have stopped
			check.AsOf, check.Nodes = c.cfg.Now(), nil
			for _, n := range view.Keyring.AllNodesByRegion() {
				check.Nodes = append(check.Nodes, state.NodeProto(n))
			}
		}
		p := check.Prove(ctx)
		switch {
		case p.LossID == "" && unasked != nil && len(p.OpenEnds) > 0:
			p.Advice = "The leader did not report where the logs end. Check again later."
		case p.LossID != "" && unasked != nil:
			p.Advice = "The leader did not report whether an owner has accepted this loss. Check again later."
		case p.LossID != "":
			p.Advice += " An owner can accept the loss: iapmesh verify audit shows how."
		}
		return p, nil
	})
	return "/audit/proof", nil
}

// acceptedLosses asks also if this node seems to be cut off, but then waits less. After a restart, the leader
// can answer before the node knows the age of its view.
func (v *visit) acceptedLosses() (accepted []*iapmeshv1.AcceptedLoss, err error) {
	within := changeWithin
	if v.cutOff() {
		within = askWithin
	}
	ctx, cancel := context.WithTimeout(v.r.Context(), within)
	defer cancel()
	err = v.cfg.Leader.CallConn(metadata.AppendToOutgoingContext(ctx, sessionMetadata, v.token),
		func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) (err error) {
			accepted, err = collect.AcceptedLosses(ctx, iapmeshv1.NewAuditLossServiceClient(conn), o...)
			return err
		})
	return accepted, err
}

// statusFor asks the leader in the name of a session, also after its request has ended.
func (c *Console) statusFor(ctx context.Context, token string) (status *iapmeshv1.Status, err error) {
	ctx, cancel := context.WithTimeout(ctx, changeWithin)
	defer cancel()
	ctx = metadata.AppendToOutgoingContext(ctx, sessionMetadata, token)
	err = c.cfg.Leader.CallConn(ctx, func(ctx context.Context, conn grpc.ClientConnInterface,
		o ...grpc.CallOption) error {
		resp, err := iapmeshv1.NewClusterServiceClient(conn).GetStatus(ctx, &iapmeshv1.GetStatusRequest{},
			append(o, grpc.MaxCallRecvMsgSize(maxAnswer))...)
		status = resp.GetStatus()
		return err
	})
	return status, err
}

// lastProof is its result in one sentence; empty if there is none.
func (v *visit) lastProof() string {
	r := v.readings.last(proofReading)
	if r.At.IsZero() {
		return ""
	}
	return fmt.Sprintf("%s checked it %s. %s.", v.nodeName(v.cfg.NodeID), on(r.At, v.cfg.Now()),
		verdictOf(r.Value.(*collect.Proof)))
}

func verdictOf(p *collect.Proof) string {
	if !p.OK {
		return "Not verified: " + printable(p.Err.Error())
	}
	if !p.Complete {
		return "Incomplete: " + printable(collect.EndsText(p.OpenEnds))
	}
	records := uint64(0)
	for _, run := range p.Runs {
		records += run.Proved
	}
	if len(p.Acceptances) > 0 {
		return "No tampering found in " + count(records, "signed record") + ". Other records were lost, and an " +
			"owner accepted the loss"
	}
	if slices.ContainsFunc(audit.Report{Runs: p.Runs}.Findings(),
		func(f audit.Finding) bool { return f.Kind == audit.FindingDeleted }) {
		return "No tampering found in " + count(records, "signed record") + ". Older records were deleted"
	}
	return "No tampering or gaps found in " + count(records, "signed record")
}

func (v *visit) proof() (*screen, error) {
	r := v.readings.last(proofReading)
	data := struct {
		Notes []string
		Nodes *table
		Check *action
	}{Nodes: &table{ID: "nodes", Columns: []string{"Node", "Result", "Verified through", "#Signed records"}},
		Check: &action{URL: "/audit/proof", Do: "check", Text: "Check the whole log now",
			Note: v.nodeName(v.cfg.NodeID) + " reads all records from the aggregators. A large log takes minutes."}}
	s := &screen{Section: "Audit", Title: "Audit log verification", Live: true, Data: &data,
		Heading: "This node has not checked the audit log yet", Command: "iapmesh verify audit"}
	switch {
	case r.Reading:
		s.Heading, s.Lead, data.Check = "The audit log is being checked", "You can leave this page.", nil
		return s, nil
	case r.At.IsZero():
		return s, nil
	}
	p := r.Value.(*collect.Proof)
	s.Heading = verdictOf(p)
	s.Lead = fmt.Sprintf("%s checked it %s. %s", v.nodeName(v.cfg.NodeID), on(r.At, v.cfg.Now()), p.Advice)
	for _, a := range p.Aggregators {
		if a.Error != "" {
			data.Notes = append(data.Notes, sentence(a.Error))
		}
	}
	for _, a := range p.Acceptances {
		data.Notes = append(data.Notes, fmt.Sprintf("%s accepted a loss %s: %s", printable(a.By),
			on(a.At, v.cfg.Now()), printable(a.Reason)))
	}
	open := map[string]string{} // why the end of a node's log is not proved
	for _, end := range p.OpenEnds {
		open[end.Node] = end.String()
	}
	for runs := p.Runs; len(runs) > 0; { // by node
		end := slices.IndexFunc(runs, func(run audit.RunReport) bool { return run.Node != runs[0].Node })
		if end < 0 {
			end = len(runs)
		}
		v.addProved(data.Nodes, runs[:end], open[runs[0].Node])
		delete(open, runs[0].Node)
		runs = runs[end:]
	}
	for _, end := range p.OpenEnds {
		if why, unlisted := open[end.Node]; unlisted { // nothing of it is stored
			v.addProved(data.Nodes, []audit.RunReport{{Node: end.Node}}, why)
		}
	}
	data.Nodes.Rows, data.Nodes.Pages = pageOf(v, "skip", data.Nodes.Rows)
	return s, nil
}

func (v *visit) addProved(t *table, runs []audit.RunReport, openEnd string) {
	proved, until := uint64(0), cell{}
	result, texts := cell{State: off, Text: "Nothing is signed yet"}, []string(nil)
	for _, run := range runs { // the oldest first
		if proved += run.Proved; run.Size > 0 {
			result, until.Text = cell{State: good, Text: "Verified"}, exactly(run.At, v.cfg.Now())
		}
	}
	if openEnd != "" {
		result, texts = cell{State: warning, Text: "End not verified"}, []string{openEnd}
	}
	for _, f := range (audit.Report{Runs: runs}).Findings() {
		if f.Alarming() {
			result = cell{State: bad, Text: "Not verified"}
		}
		if !f.Lost {
			texts = append(texts, f.String())
		}
	}
	for _, l := range (audit.Report{Runs: runs}).Losses() {
		if l.Open() {
			texts = append(texts, "missing: "+l.String())
		} else {
			texts = append(texts, "accepted as lost: "+l.String())
		}
	}
	result.Small = v.withTimes(strings.Join(texts[:min(len(texts), 10)], "; "))
	t.add(cell{Text: v.nodeName(runs[0].Node)}, result, until, cell{Text: number(proved)})
}
