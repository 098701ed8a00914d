package verify

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net/netip"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	sampleSize    = 50      // records per aggregator
	maxAnswers    = 100_000 // results to read when searching for one record
	maxWrongNames = 100
)

// SearchCheck reports whether searches on an aggregator return the records that it stores.
type SearchCheck struct {
	Name string `json:"name"` // the aggregator's name
	// Files counts the files that the aggregator claims to have reindexed. Wrong lists the first mismatches.
	Files uint64   `json:"files"`
	Wrong []string `json:"wrong,omitempty"`
	// Searched counts the verified records that were searched for. Hidden lists the IDs that were not found.
	Searched int      `json:"searched"`
	Hidden   []string `json:"hidden,omitempty"`
}

// sample is a reservoir sample of an aggregator's records, which the aggregator cannot predict.
type sample struct {
	seen    uint64
	records []sampled
}

type sampled struct {
	id   audit.ID
	body []byte
}

func (s *sample) offer(node string, f audit.Frame) {
	s.seen++
	at := rand.Uint64N(s.seen) //nolint:gosec // ChaCha8, seeded by the system
	if len(s.records) < sampleSize {
		at, s.records = uint64(len(s.records)), append(s.records, sampled{})
	}
	if at < sampleSize {
		s.records[at] = sampled{audit.ID{Node: node, Run: f.Run.String(), Seq: f.Seq}, slices.Clone(f.Body)}
	}
}

// checkSearches fails the proof if an aggregator's searches hide stored records or cannot be checked.
func (c *Check) checkSearches(ctx context.Context, p *Proof) {
	for i, a := range c.Aggregators {
		if p.Aggregators[i].Error != "" {
			if p.Err == nil && !Gone(a.Node) {
				p.Err = fmt.Errorf("the full check is not complete: aggregator %s did not respond", a.Node.Name)
				p.Advice = "The records on the other aggregators are intact. Verify again when this aggregator responds."
			}
			continue
		}

		result := SearchCheck{Name: a.Node.Name}
		// Search first, because the index check repairs an incorrect index.
		sampleErr := c.searchSample(ctx, p, i, &result)
		indexErr := c.checkIndex(ctx, a, &result)
		err := errors.Join(sampleErr, indexErr)
		p.Searches = append(p.Searches, result)

		switch {
		case fault.Is(indexErr, fault.Conflict):
			p.Err = fmt.Errorf("aggregator %s has found damaged files: %w", a.Node.Name, indexErr)
			p.Advice = "No records are lost. The aggregator is repairing the files from their copies, and iapmesh " +
				"status shows a warning until it finishes. Verify again afterward."
		case len(result.Wrong) > 0:
			p.Err = fmt.Errorf("the index of aggregator %s did not match its records", a.Node.Name)
			p.Advice = "The records are intact, but searches may have missed some. The aggregator is rebuilding " +
				"the index. Find out who modified its files, and repeat any searches that you rely on."
		case len(result.Hidden) > 0:
			p.Err = fmt.Errorf("searches at aggregator %s do not show records that it stores", a.Node.Name)
			p.Advice = "The records are intact. Do not rely on this aggregator's search results: it may be " +
				"compromised."
		case err != nil && p.Err == nil:
			p.Err = fmt.Errorf("check the searches of aggregator %s: %w", a.Node.Name, err)
			p.Advice = "The records are intact. Verify again when the aggregator responds."
		}
	}
}

// checkIndex asks an aggregator to check its index. This detects modified files, but not a modified binary.
func (c *Check) checkIndex(ctx context.Context, a Source, result *SearchCheck) error {
	if c.Index == nil {
		return nil
	}

	stream, err := c.Index(a.Node).CheckIndex(ctx, &iapmeshv1.CheckIndexRequest{})
	for err == nil {
		var resp *iapmeshv1.CheckIndexResponse
		resp, err = stream.Recv()
		if err == nil {
			result.Files = resp.Checked
			room := maxWrongNames - len(result.Wrong)
			result.Wrong = append(result.Wrong, resp.Wrong[:min(len(resp.Wrong), room)]...)
			c.reportProgress(Progress{Aggregator: a.Node.Id, Done: resp.Checked, Of: resp.Files})
		}
	}

	if errors.Is(err, io.EOF) {
		return nil
	}
	return fault.FromStatus(err)
}

// searchSample searches for records that the aggregator has sent and the proof covers.
func (c *Check) searchSample(ctx context.Context, p *Proof, i int, result *SearchCheck) error {
	a, records := c.Aggregators[i], c.samples[i].records
	for n, s := range records {
		c.reportProgress(Progress{Aggregator: a.Node.Id, Sample: true, Done: uint64(n), Of: uint64(len(records))})
		req := searchFor(p, s)
		if req == nil {
			continue
		}

		found, err := searchFinds(ctx, a.Client, req, s.id)
		if err == nil && !found {
			var retained bool // retention may have deleted the record in the meantime
			retained, err = isRetained(ctx, a.Client, p, s.id)
			if retained {
				result.Hidden = append(result.Hidden, s.id.String())
			}
		}

		if err != nil {
			return fault.FromStatus(err)
		}
		result.Searched++
	}
	return nil
}

// searchFor returns a random query that must find the record, or nil if there is no such query.
func searchFor(p *Proof, s sampled) *iapmeshv1.QueryRequest {
	at := slices.IndexFunc(p.Runs,
		func(r audit.RunReport) bool { return r.Node == s.id.Node && r.Run == s.id.Run })
	r, err := audit.Decode(s.body)
	if at < 0 || err != nil || s.id.Seq >= p.Runs[at].Size {
		return nil
	}

	var all []*iapmeshv1.QueryRequest
	if r.RequestID != "" {
		all = append(all, &iapmeshv1.QueryRequest{RequestId: r.RequestID})
	}

	// Searches correct the timestamps of a node whose clock was wrong, so search by time only if a
	// countersignature shows that the clock was right.
	if run := p.Runs[at]; s.id.Seq < run.Countersigned && !slices.ContainsFunc(run.Findings,
		func(f audit.Finding) bool { return f.Kind == audit.FindingClock || f.Kind == audit.FindingForged }) {
		source := ""
		network, _ := netip.ParsePrefix(r.SourceIP)
		if _, err := netip.ParseAddr(r.SourceIP); err == nil || network.IsValid() {
			source = r.SourceIP
		}
		for _, req := range []*iapmeshv1.QueryRequest{{User: r.Actor.Subject}, {User: r.Actor.Email},
			{SessionId: r.Actor.SessionID}, {Route: r.Route, Decision: r.Decision}, {SourceAddress: source},
			{ProvisioningKey: r.Actor.ProvisioningKey}, {Kind: string(r.Kind)}} {
			req.From, req.To = timestamppb.New(r.Time), timestamppb.New(r.Time.Add(time.Nanosecond))
			all = append(all, req)
		}
	}

	if len(all) == 0 {
		return nil
	}

	req := all[rand.IntN(len(all))] //nolint:gosec // as above
	req.Node = s.id.Node
	if r.IsEvent() {
		req.Kind = "event"
		if slices.ContainsFunc(p.Runs[at].Findings,
			func(f audit.Finding) bool { return f.Kind == audit.FindingForged }) {
			return nil // a search may return the event as a forged record instead
		}
	}
	return req
}

// searchFinds reports whether a query returns a record.
func searchFinds(
	ctx context.Context, client iapmeshv1.AuditServiceClient, req *iapmeshv1.QueryRequest, id audit.ID,
) (bool, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := client.Query(ctx, req)
	for n := 0; err == nil && n < maxAnswers; n++ {
		var resp *iapmeshv1.QueryResponse
		resp, err = stream.Recv()
		if err == nil && resp.Id == id.String() {
			return true, nil
		}
	}
	if errors.Is(err, io.EOF) {
		err = nil
	}
	return false, err
}

// isRetained reports whether an aggregator should still have a record. A record may be missing only if a
// retention marker covers it.
func isRetained(
	ctx context.Context, client iapmeshv1.AuditServiceClient, p *Proof, id audit.ID,
) (bool, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	req := &iapmeshv1.FetchRequest{Node: id.Node}
	for _, r := range p.Runs {
		if r.Node == id.Node && r.Run < id.Run && len(req.Starts) < maxStarts {
			req.Starts = append(req.Starts, &iapmeshv1.FetchStart{Node: r.Node, Run: r.Run, Seq: math.MaxUint64})
		}
	}
	req.Starts = append(req.Starts, &iapmeshv1.FetchStart{Node: id.Node, Run: id.Run, Seq: id.Seq})

	stream, err := client.Fetch(ctx, req)
	if err != nil {
		return false, err
	}

	f := frameStream{Answer: Answer{Recv: stream.Recv}}
	for f.advance(Both{}); !f.ended && f.run.String() <= id.Run; f.advance(Both{}) {
		switch {
		case f.run.String() != id.Run:
		case f.head.Seq > id.Seq && !f.head.DeletedAt().IsZero():
			return false, nil
		case f.head.Seq >= id.Seq && f.head.Kind == audit.RecordFrame:
			return true, nil
		}
	}
	return f.err == nil, f.err
}
