// Package verify checks that the stored audit log is what the nodes wrote, without trusting any aggregator.
//
// Public keys, accepted losses and the end of each log come from the control plane, or from records that a
// control node or an owner has signed. Aggregators only supply evidence, through clients that the caller
// passes in. This package cannot import an aggregator's code or open a connection, which testkit/repocheck
// enforces. Hashes and signatures are left to audit.Verifier.
package verify

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Source is an aggregator that supplies records. Its responses are not trusted.
type Source struct {
	Node   *iapmeshv1.Node
	Client iapmeshv1.AuditServiceClient
}

// Proof is the result of verifying the combined logs of all aggregators.
type Proof struct {
	OK bool `json:"ok"` // the verification passed
	// Complete is true if OK is true and every log is verified to its end as of Check.AsOf, except for accepted
	// losses.
	Complete bool `json:"complete"`
	// OpenEnds lists the nodes that may have written more records than were verified.
	OpenEnds    []OpenEnd         `json:"open_ends,omitempty"`
	Aggregators []AskedAggregator `json:"aggregators"`
	Runs        []audit.RunReport `json:"runs"` // by node, then run
	// Losses lists the missing records by node. An aggregator that was not read may still have them.
	Losses      []audit.Loss `json:"losses,omitempty"`
	Acceptances []Acceptance `json:"acceptances,omitempty"`
	// LossID identifies the OpenLosses. It is set only if an owner can complete the proof by accepting them.
	LossID string `json:"loss_id,omitempty"`
	// ReadAt is set if the check resumed from bookmarks. It is when the resumed logs were last read from the
	// beginning, using the oldest time among them.
	ReadAt time.Time `json:"read_at,omitzero"`
	// Searches has a result for each aggregator that responded, if Check.Full is set and the log passed.
	Searches []SearchCheck `json:"searches,omitempty"`
	// WithoutRecords lists the IDs of former nodes without stored records. They fail a proof only if they are
	// also in OpenEnds.
	WithoutRecords []string `json:"without_records,omitempty"`
	// Forgotten maps IDs to names for the admitted nodes that the state lacks after a restore or lost commits.
	// These nodes are treated as having left.
	Forgotten map[string]string `json:"forgotten_nodes,omitempty"`
	// MissingEnds lists the logs that lack only their end, unless an owner has accepted the loss.
	MissingEnds []MissingEnd `json:"missing_ends,omitempty"`

	Err    error  `json:"-"` // why the verification failed
	Advice string `json:"-"` // what to do about Err
}

// AskedAggregator is an aggregator whose store was read.
type AskedAggregator struct {
	Node  string `json:"node"`
	Name  string `json:"name"`
	Error string `json:"error,omitempty"` // why the response is incomplete
	// Lacks counts the records that only other aggregators sent, except for recent and expired records. It is
	// zero if the check resumed from bookmarks.
	Lacks uint64 `json:"lacks,omitempty"`
}

const incompleteAdvice = "There is no sign of tampering. Verify again when all aggregators respond. If an " +
	"aggregator's disk is lost, delete that node and verify again to see which records are lost."

// Check configures a verification.
type Check struct {
	Nodes       []*iapmeshv1.Node // all current and former nodes
	Aggregators []Source
	Only        string                    // a node's ID, or empty for all nodes
	Accepted    []*iapmeshv1.AcceptedLoss // from the leader, never from an aggregator
	// Admins must come from a control node. An owner's signature authenticates the first node of a restored mesh
	// if the state no longer has that node.
	Admins []*iapmeshv1.Admin
	// AsOf is the time, on the leader's clock, up to which the logs must be complete; see AwaitEnds. If it is
	// zero, the logs only have to reach the ends listed in Nodes.
	AsOf time.Time
	// Bookmarks lets Prove resume an earlier check, and is updated. If it is nil, Prove reads all records.
	Bookmarks *Bookmarks
	// Full reads all records regardless of bookmarks, and then checks that searches find the stored records.
	Full bool
	// Copies means that aggregators replicate records, so a full check expects all records on each aggregator.
	Copies bool
	// Index optionally returns the client with which a full check asks an aggregator to check its index.
	Index    func(aggregator *iapmeshv1.Node) iapmeshv1.AuditIndexServiceClient
	Progress func(Progress) // optional; called frequently

	roster   *roster
	progress Progress
	reached  []audit.Bookmark
	samples  []sample // one per aggregator
	sent     *census  // nil if the aggregators are not being compared
}

// Progress describes the state of a running check.
type Progress struct {
	Node    string // ID of the node whose log is being read
	Records uint64 // records read so far, across all aggregators

	// Aggregator is the ID of the aggregator whose searches are being checked, in the last phase of a full
	// check.
	Aggregator string
	Sample     bool // if true, Done and Of count sampled records instead of index files
	Done, Of   uint64
}

func (c *Check) reportProgress(p Progress) {
	if c.Progress != nil {
		c.Progress(p)
	}
}

// Prove fetches the stored logs, and verifies them with the nodes' public keys.
func (c *Check) Prove(ctx context.Context) *Proof {
	nodes, aggregators, only := c.Nodes, c.Aggregators, c.Only
	if len(aggregators) == 0 {
		return &Proof{Err: fault.New(fault.NotFound, "the mesh has no aggregator")}
	}

	// While the check runs, c.Nodes also includes the forgotten nodes.
	defer func(known []*iapmeshv1.Node) { c.Nodes = known }(nodes)
	c.Nodes, c.roster = slices.Clone(nodes), newRoster(c)
	if only != "" && c.roster.nodes[only] == nil {
		c.findForgotten(ctx)
	}

	began := time.Now()
	report, errs, err := c.read(ctx)
	if err != nil {
		return &Proof{Err: err, Advice: "Move the --continue file aside. The next verification then reads " +
			"all records."}
	}

	p := &Proof{Runs: report.Runs}
	c.listForgotten(p)
	nodes = c.Nodes
	for i, a := range aggregators {
		errs[i] = cmp.Or(errs[i], c.roster.errs[i])
		asked := AskedAggregator{Node: a.Node.Id, Name: a.Node.Name}
		if errs[i] != nil {
			errs[i] = fmt.Errorf("aggregator %s (%s): %w", a.Node.Name, a.Node.Addresses.GetMesh(), errs[i])
			asked.Error = errs[i].Error()
		} else if c.sent != nil {
			asked.Lacks = c.sent.lacks(i, report)
		}
		p.Aggregators = append(p.Aggregators, asked)
	}

	c.listLosses(p)
	p.judge(nodes)
	switch {
	case !slices.Contains(errs, nil):
		p.Losses, p.Acceptances = nil, nil // losses are unknown if no aggregator responded
		p.Err = fmt.Errorf("no aggregator responded: %w", errors.Join(errs...))
		p.Advice = "Check that the aggregators are running and reachable. Nodes keep their records until then."
	case p.Err == nil && only == "" && errors.Join(errs...) != nil:
		p.requireAll(nodes, time.Time{})
	case p.Err == nil && only == "" && len(p.unread(nodes)) == 0: // an aggregator may withhold a whole log
		p.requireAll(nodes, time.Now().Add(-FirstRecordsWithin))
	}

	if c.Bookmarks != nil {
		c.Bookmarks.advance(p, c.reached, len(p.unread(nodes)) == 0, began.UTC())
	}
	if c.Full && p.Err == nil {
		c.checkSearches(ctx, p)
	}
	if slices.Contains(errs, nil) {
		c.judgeEnds(p)
		c.listMissingEnds(p)
	}
	p.OK = p.Err == nil
	p.Complete = p.OK && !c.AsOf.IsZero() && len(p.OpenEnds) == 0
	return p
}

// read verifies the stored logs. errs has an entry for each aggregator, and err reports an invalid bookmark.
func (c *Check) read(ctx context.Context) (report audit.Report, errs []error, err error) {
	c.reached, c.progress, c.samples = nil, Progress{}, make([]sample, len(c.Aggregators))
	c.sent = nil
	if len(c.Aggregators) > 1 && (c.Full || c.Bookmarks == nil) {
		c.sent = newCensus(len(c.Aggregators), time.Now())
	}

	report, errs, err = c.fetchAndVerify(ctx, c.Only, c.Full)
	if !c.AsOf.IsZero() && len(nodesLacking(report)) > 0 && c.omitsAggregator() {
		_ = wait.Sleep(ctx, CopyWithin) // wait for copies from the aggregator that was left out
	}

	// A node may have switched aggregators or started a new run during the read, so fetch incomplete logs again.
	// If records are still missing, read the node's whole log to determine the loss.
	for _, whole := range []bool{c.Full, true} {
		for _, id := range nodesLacking(report) {
			if err != nil || errors.Join(errs...) != nil {
				break // an aggregator that failed may have the records
			}
			if whole != c.Full && !c.Bookmarks.resumes(id) {
				continue
			}
			var refetched audit.Report
			c.reached = slices.DeleteFunc(c.reached, func(b audit.Bookmark) bool { return b.Node == id })
			refetched, errs, err = c.fetchAndVerify(ctx, id, whole)
			report.Runs = slices.DeleteFunc(report.Runs, func(r audit.RunReport) bool { return r.Node == id })
			report.Runs = append(report.Runs, refetched.Runs...)
		}
		if whole {
			break
		}
	}

	slices.SortFunc(report.Runs,
		func(a, b audit.RunReport) int { return cmp.Or(cmp.Compare(a.Node, b.Node), cmp.Compare(a.Run, b.Run)) })
	return report, errs, err
}

// omitsAggregator reports whether the check leaves out an active aggregator.
func (c *Check) omitsAggregator() bool {
	return slices.ContainsFunc(c.Nodes, func(n *iapmeshv1.Node) bool {
		return n.State == iapmeshv1.NodeState_NODE_STATE_ACTIVE &&
			slices.Contains(n.Roles, iapmeshv1.Role_ROLE_AGGREGATOR) &&
			!slices.ContainsFunc(c.Aggregators, func(a Source) bool { return a.Node.Id == n.Id })
	})
}

// fetchAndVerify verifies the responses of all aggregators as one log. errs[i] explains why the response of
// Aggregators[i] is incomplete. If whole is set, reading starts at the beginning instead of at the bookmarks.
func (c *Check) fetchAndVerify(
	ctx context.Context, only string, whole bool,
) (report audit.Report, errs []error, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	v := c.newVerifier(ctx)
	starts, err := c.Bookmarks.begin(v, only, whole)
	if err != nil {
		return report, nil, err
	}
	c.requireEnds(v, only)
	required := len(c.Nodes)

	answers := c.fetch(ctx, &iapmeshv1.FetchRequest{Node: only, Starts: starts})
	report, errs = verifyTogether(answers, v, func(i int, node string, f audit.Frame) {
		if only == "" && !c.roster.searched {
			// Search for forgotten nodes not only on seeing an unknown node's log, but also on seeing its join
			// record, because an aggregator could omit that node's whole log.
			if _, unknown := c.roster.unknownNodeRecord(f); unknown || c.roster.nodes[node] == nil {
				c.findForgotten(ctx)
			}
		}
		if len(c.Nodes) > required {
			c.requireEnds(v, only)
			required = len(c.Nodes)
		}

		if c.sent != nil && c.roster.inState[node] { // aggregators replicate only the logs of nodes in the state
			c.sent.note(i, node, f)
		}
		if f.Kind != audit.RecordFrame {
			return
		}
		if c.Full {
			c.samples[i].offer(node, f)
		}
		c.progress.Records++
		if node != c.progress.Node || c.progress.Records%256 == 0 {
			c.progress.Node = node
			c.reportProgress(c.progress)
		}
	})

	if c.Bookmarks != nil {
		c.reached = append(c.reached, v.Bookmarks()...)
	}
	report.Accept(AcceptedRanges(c.Accepted))
	return report, errs, nil
}

// newVerifier returns a verifier that searches for forgotten nodes when it encounters an unknown node.
func (c *Check) newVerifier(ctx context.Context) *audit.Verifier {
	v := &audit.Verifier{Aggregators: map[string]ed25519.PublicKey{}, Writer: c.roster.writer}
	for _, a := range c.Aggregators {
		v.Aggregators[a.Node.Id] = a.Node.PublicKey
	}

	v.NodeKey = func(id string) (ed25519.PublicKey, error) {
		if c.roster.nodes[id] == nil {
			c.findForgotten(ctx)
		}

		key, err := c.roster.key(id)
		if errors.Is(err, audit.ErrKeyLost) { // a former aggregator may have countersigned its log
			for _, n := range c.Nodes {
				if slices.Contains(n.Roles, iapmeshv1.Role_ROLE_AGGREGATOR) {
					v.Aggregators[n.Id] = n.PublicKey
				}
			}
		}
		return key, err
	}
	return v
}

// fetch sends a request to every aggregator.
func (c *Check) fetch(ctx context.Context, req *iapmeshv1.FetchRequest) (answers []Answer) {
	for _, a := range c.Aggregators {
		stream, err := a.Client.Fetch(ctx, req)
		recv := func() (*iapmeshv1.FetchResponse, error) { return nil, err }
		if err == nil {
			recv = stream.Recv
		}
		answers = append(answers, Answer{Aggregator: a.Node.Name, Recv: recv})
	}
	return answers
}

// NodeByID returns the node with the given ID, or nil.
func NodeByID(nodes []*iapmeshv1.Node, id string) *iapmeshv1.Node {
	if at := slices.IndexFunc(nodes, func(n *iapmeshv1.Node) bool { return n.Id == id }); at >= 0 {
		return nodes[at]
	}
	return nil
}

// Trusted is the equivalent of keyring.Node.Trusted for the API's message. n may be nil.
func Trusted(n *iapmeshv1.Node) bool {
	return slices.Contains([]iapmeshv1.NodeState{iapmeshv1.NodeState_NODE_STATE_ENROLLED,
		iapmeshv1.NodeState_NODE_STATE_ACTIVE, iapmeshv1.NodeState_NODE_STATE_EXPIRED}, n.GetState())
}

// nodesLacking lists the nodes with missing records whose loss has not been accepted.
func nodesLacking(r audit.Report) []string {
	var out []string
	for _, f := range r.Findings() {
		if f.Absent() && !f.Accepted && !slices.Contains(out, f.Node) {
			out = append(out, f.Node)
		}
	}
	return out
}

// unread describes the aggregators that were not read completely, and so may hold missing records.
// Aggregators that were permanently removed do not count.
func (p *Proof) unread(nodes []*iapmeshv1.Node) []string {
	var out []string
	for _, n := range nodes {
		if !slices.Contains(n.Roles, iapmeshv1.Role_ROLE_AGGREGATOR) || Gone(n) {
			continue
		}

		at := slices.IndexFunc(p.Aggregators, func(a AskedAggregator) bool { return a.Node == n.Id })
		switch {
		case at >= 0 && p.Aggregators[at].Error != "":
			out = append(out, n.Name+", which did not respond")
		case at >= 0:
		case n.State == iapmeshv1.NodeState_NODE_STATE_ACTIVE:
			out = append(out, n.Name+", which was not queried")
		default:
			out = append(out, n.Name+", which is "+strings.ToLower(strings.TrimPrefix(n.State.String(),
				"NODE_STATE_")))
		}
	}
	return out
}

// judge derives the verdict from the findings. Missing records count as unavailable or lost, not as
// tampering. Forged records stay in the log forever, so they fail the proof only while their node is trusted.
func (p *Proof) judge(nodes []*iapmeshv1.Node) {
	absent, forger, unread := slices.ContainsFunc(p.Losses, audit.Loss.Open), "", p.unread(nodes)
	// Other findings are meaningless in a run that has a newer format.
	readable := slices.DeleteFunc(slices.Clone(p.Runs), func(r audit.RunReport) bool {
		return slices.ContainsFunc(r.Findings, func(f audit.Finding) bool { return f.Kind == audit.FindingNewer })
	})

	for _, f := range (audit.Report{Runs: readable}).Findings() {
		switch n := NodeByID(nodes, f.Node); {
		case f.Kind == audit.FindingForged:
			if Trusted(n) {
				forger = n.Name
			}
		case f.Accepted:
		case f.Absent() && (f.Lost || len(unread) > 0):
			absent = true
		case f.Alarming():
			p.Err = errors.New("the stored audit log does not match what the nodes wrote")
			p.Advice = "The findings show which records are affected. Do not modify the aggregators' disks."
			return
		}
	}

	switch {
	case forger != "":
		p.Err = fmt.Errorf("node %s wrote audit records that it is not authorized to write", forger)
		p.Advice = "Treat the node as compromised: iapmesh revoke node " + forger + " --wait. To see the " +
			"records: iapmesh query audit --kind forged"
	case len(readable) < len(p.Runs):
		p.Err = errors.New("part of the audit log is marked as written by a newer iapmesh")
		p.Advice = "Upgrade the CLI and verify again. If no node has ever run a newer version, the stored audit " +
			"log has been tampered with."
	case absent && len(unread) == 0:
		p.judgeLoss(nodes)
	case absent:
		p.Err = fmt.Errorf("the audit log is not complete: the missing records may be at aggregator %s",
			strings.Join(unread, "; "))
		p.Advice = incompleteAdvice
	}
}

// FirstRecordsWithin is how long a new node may take to deliver its first records.
const FirstRecordsWithin = 5 * time.Minute

// requireAll fails the proof if a trusted node has no verified records. If newSince is set, nodes that joined
// after that time are exempt.
func (p *Proof) requireAll(nodes []*iapmeshv1.Node, newSince time.Time) {
	for _, n := range nodes {
		isNew := !newSince.IsZero() && n.EnrolledAt.AsTime().After(newSince)
		proved := slices.ContainsFunc(p.Runs, func(r audit.RunReport) bool { return r.Node == n.Id && r.Size > 0 })
		if Trusted(n) && !isNew && !proved {
			p.Err = fmt.Errorf("the audit log is not complete: the aggregators that responded have no records "+
				"from node %s", n.Name)
			p.Advice = incompleteAdvice
			if !newSince.IsZero() {
				p.Advice = "Check that the node can reach an aggregator. If it can, that aggregator is withholding " +
					"the node's records. If the node will not run again, delete it."
			}
			return
		}
	}
}

// CopyWithin is how long an aggregator's newest records may take to reach the other aggregators.
const CopyWithin = 3 * time.Second
