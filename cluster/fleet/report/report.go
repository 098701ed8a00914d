// Package report implements the protocol by which a node reports its status to the leader
// (docs/decisions/0081).
//
// A node checks its own state every second, and sends a full report if anything has changed. Otherwise it
// sends a brief report every five seconds, after each new revision, and when the leader prompts it. Each
// report is answered before the next is sent.
//
// Packages node and node/control/rollout define the contents of a report and act on it.
package report

import (
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// LookEvery is how often a node checks for changes to report.
	LookEvery = time.Second
	// IdleEvery is how often a node reports if nothing changes.
	IdleEvery = 5 * time.Second
	// AnswerWithin is how long a node waits for the response to a report.
	AnswerWithin = 5 * time.Second
)

// briefOf returns the report fields that change even when the node's state does not.
func briefOf(r *iapmeshv1.NodeReport) *iapmeshv1.BriefReport {
	return &iapmeshv1.BriefReport{Revision: r.Revision, Clock: r.Clock, ViewAgeMs: r.ViewAgeMs}
}

func setBrief(r *iapmeshv1.NodeReport, b *iapmeshv1.BriefReport) {
	r.Revision, r.Clock, r.ViewAgeMs = b.GetRevision(), b.GetClock(), b.GetViewAgeMs()
}

// encodeRest encodes all fields except the brief ones, so that any field added later is automatically checked
// for changes.
func encodeRest(r *iapmeshv1.NodeReport) ([]byte, error) {
	defer setBrief(r, briefOf(r))
	setBrief(r, nil)
	return proto.MarshalOptions{Deterministic: true}.Marshal(r)
}

// Expander reconstructs full reports at the leader's end of one stream. The zero value is ready to use.
type Expander struct {
	last     *iapmeshv1.NodeReport // the last full report, without its features
	features []string              // shared by the expanded reports, since features are most of their size
}

// Expand returns the full report that a request represents. The caller may modify it, except for the elements
// of Features. Expand returns Invalid if the request is empty, or is a brief report that no full report
// preceded.
func (e *Expander) Expand(req *iapmeshv1.ReportRequest) (*iapmeshv1.NodeReport, error) {
	switch {
	case req.Report != nil:
		e.last = proto.CloneOf(req.Report)
		e.features, e.last.Features = e.last.Features, nil
		return req.Report, nil
	case req.Brief == nil || e.last == nil:
		return nil, fault.New(fault.Invalid, "report: it is empty")
	}
	whole := proto.CloneOf(e.last)
	whole.Features = e.features
	setBrief(whole, req.Brief)
	return whole, nil
}
