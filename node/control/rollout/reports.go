package rollout

import (
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/cluster/fleet/removal"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/checks/links"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/certlist"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Reports holds each node's last report. Nodes use reports to acknowledge rotations and revocations. The
// reports are kept only in the leader's memory, because a new leader receives them again within a second.
type Reports struct {
	now     func() time.Time
	mu      sync.Mutex
	reports map[string]Report // by node id; guarded by mu
	changed chan struct{}     // closed and replaced when heard changes; guarded by mu
	heard   Heard             // guarded by mu
	// features is the feature list from the last report. Most nodes have the same list, and sharing one slice
	// makes comparisons much faster. Guarded by mu.
	features []string

	ends map[string]keyring.AuditLogEnd // by node id; guarded by mu
	// finals holds each stopped aggregator's final report on its exports, by node ID. Guarded by mu.
	finals map[string]Report
	// removed holds the reports that list removed proxies, by node ID. There are normally none. Guarded by mu.
	removed map[string]Report
}

// Heard counts the reports that callers of Changed may be waiting for.
type Heard struct {
	Acks uint64 // reports in which a node's revision changed
	// News counts each node's first report, its first report after a gap, and reports of a shutdown or of
	// changed features or addresses. It also counts the removed nodes that confirm that they have stopped.
	News uint64
}

// Report is a node's most recent report.
type Report struct {
	*iapmeshv1.NodeReport
	At    time.Time
	Since time.Time  // when the node began reporting without a gap
	clock *txn.Clock // nil if the node does not report its time
	// answering holds the value of NodeReport.AnsweringUpstreams. That field is cleared in the stored report,
	// because the status carries one merged copy for all nodes.
	answering string
	// These hold fields of NodeReport that are cleared to keep them out of the status.
	certificateFiles *iapmeshv1.CertificateFiles
	dials            *iapmeshv1.Dials
}

// Size limits for a node's report.
const (
	MaxReport  = 64 << 10 // bytes
	maxVersion = 64       // bytes in the version string
)

// NewReports returns an empty Reports.
func NewReports(now func() time.Time) *Reports {
	return &Reports{now: now, reports: map[string]Report{}, changed: make(chan struct{}),
		ends: map[string]keyring.AuditLogEnd{}, finals: map[string]Report{}, removed: map[string]Report{}}
}

// Set stores a node's report. It may truncate the report in place.
func (r *Reports) Set(node string, report *iapmeshv1.NodeReport) {
	r.HearAuditLogEnd(node, report.GetAuditLogEnd())
	clipMinted(report)
	clipFailures(report)
	health.LimitExports(report.GetAuditExports())
	clipDialOut(report.GetDialOut())
	if len(report.GetVersion()) > maxVersion {
		report.Version = phrase.Clip(report.Version, maxVersion)
	}
	clipWarnings(report)
	removal.Limit(report.GetRemovedProxies())

	answering := string(report.GetAnsweringUpstreams())
	if answering != "" {
		report.AnsweringUpstreams = nil
	}
	files, dials := report.GetCertificateFiles(), links.Limit(report.GetDials())
	certlist.Limit(files)
	if files != nil || dials != nil {
		report.CertificateFiles, report.Dials = nil, nil
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	if slices.Equal(report.GetFeatures(), r.features) && report != nil {
		report.Features = r.features
	}
	r.features = report.GetFeatures()
	delete(r.finals, node)

	old, existed := r.reports[node]
	now := r.now()
	returned := now.Sub(old.At) > keyring.LiveWithin
	since := old.Since
	if returned {
		since = now
	}
	r.reports[node] = Report{report, now, since, txn.MeasureClock(report.GetClock()), answering, files, dials}
	delete(r.removed, node)
	if report.GetRemovedProxies() != nil {
		r.removed[node] = r.reports[node]
	}

	before := r.heard
	if state.RevisionOf(old.GetRevision()) != state.RevisionOf(report.GetRevision()) {
		r.heard.Acks++
	}
	if !existed || returned || !slices.Equal(old.GetFeatures(), report.GetFeatures()) ||
		state.AddressesOf(old.GetAddresses()) != state.AddressesOf(report.GetAddresses()) {
		r.heard.News++
	}
	if r.heard != before {
		r.notify()
	}
}

// notify wakes the callers of Changed. The caller holds r.mu.
func (r *Reports) notify() {
	close(r.changed)
	r.changed = make(chan struct{})
}

// Get returns a node's last report.
func (r *Reports) Get(node string) (Report, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	report, ok := r.reports[node]
	return report, ok
}

// Live reports whether the node reported within keyring.LiveWithin.
func (r *Reports) Live(node string) bool {
	report, ok := r.Get(node)
	return ok && r.now().Sub(report.At) <= keyring.LiveWithin
}

// CertificateFiles returns the certificate files of a live proxy that users connect to. It returns nil for
// any other node.
func (r *Reports) CertificateFiles(node string) *iapmeshv1.CertificateFiles {
	if !r.Live(node) {
		return nil
	}
	report, _ := r.Get(node)
	return report.certificateFiles
}

// Forget drops everything the leader has received from a node that can never report again.
func (t *Tracker) Forget(node string) {
	t.Reports.mu.Lock()
	delete(t.Reports.reports, node)
	delete(t.Reports.ends, node)
	delete(t.Reports.finals, node)
	delete(t.Reports.removed, node)
	t.Reports.mu.Unlock()
	t.Processes.mu.Lock()
	defer t.Processes.mu.Unlock()
	if held := t.Processes.nodes[node]; held != nil && held.over {
		delete(t.Processes.nodes, node)
	}
}

// Heard returns the current report counts.
func (r *Reports) Heard() Heard {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.heard
}

// Changed returns a channel that is closed on the next report that Heard counts.
func (r *Reports) Changed() <-chan struct{} {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.changed
}

// otherClocks lists the clocks of the other control nodes that have reported.
func (t *Tracker) otherClocks() []*txn.Clock {
	v := t.Source.Load()
	if v == nil {
		return nil
	}

	var out []*txn.Clock
	for _, n := range v.Keyring.ControlNodes() {
		if r, _ := t.Reports.Get(n.ID); n.ID != t.NodeID && r.clock != nil {
			out = append(out, r.clock)
		}
	}
	return out
}

// MeasuresClocks reports whether enough control nodes have reported to compare clocks.
func (t *Tracker) MeasuresClocks(v *state.View) bool {
	_, _, others := t.CompareClocks()
	return 2*(others+1) > len(v.Keyring.ControlNodes())
}

// DisputeClock prevents a forward jump of this node's clock from being confirmed while most other reporting
// nodes show an earlier time. Any trusted node gets a vote, not just control nodes, because a dispute can
// only cause a delay.
func (t *Tracker) DisputeClock(v *state.View) {
	if t.Clock.Read().Jump() <= 0 {
		return
	}
	netVotes := 0
	for _, n := range v.Keyring.TrustedNodes() {
		r, _ := t.Reports.Get(n.ID)
		switch {
		case r.clock == nil || n.ID == t.NodeID || !t.Reports.Live(n.ID):
		case r.clock.Ahead(t.Now()) < -keyring.Skew:
			netVotes++
		default:
			netVotes--
		}
	}
	if netVotes > 0 {
		t.Clock.Dispute()
	}
}

// LiveSessions is a summary of the live sessions that the nodes currently report.
type LiveSessions struct {
	minted map[string]*iapmeshv1.SessionCount // by minting node
	silent uint32                             // number of trusted proxies that are not reporting
}

// Sessions sums the session counts that live proxies report.
func (r *Reports) Sessions(v *state.View) *LiveSessions {
	out := &LiveSessions{minted: map[string]*iapmeshv1.SessionCount{}}
	for _, n := range v.Keyring.Nodes {
		if !n.Trusted() || !n.HasRole(keyring.RoleProxy) {
			continue
		}

		report, ok := r.Get(n.ID)
		if !ok || !r.Live(n.ID) {
			out.silent++
			continue
		}

		for _, m := range report.GetMinted() {
			if out.minted[m.Node] == nil {
				out.minted[m.Node] = &iapmeshv1.SessionCount{}
			}
			out.minted[m.Node].AtLeast = max(out.minted[m.Node].AtLeast, m.Sessions)
			out.minted[m.Node].AtMost += m.Sessions
		}
	}
	return out
}

// Count returns the number of live sessions that the given nodes have issued.
func (l *LiveSessions) Count(minters ...string) *iapmeshv1.SessionCount {
	out := &iapmeshv1.SessionCount{Silent: l.silent}
	for _, node := range minters {
		out.AtLeast += l.minted[node].GetAtLeast()
		out.AtMost += l.minted[node].GetAtMost()
	}
	return out
}

// Limits on the session counts in a node's report.
const (
	maxMinters  = 100
	maxSessions = 1 << 32 // per minting node
)

// clipMinted truncates the session counts in a report, so that a node cannot exhaust the leader's memory.
func clipMinted(report *iapmeshv1.NodeReport) {
	if report == nil {
		return
	}
	report.Minted = slices.DeleteFunc(report.Minted, func(m *iapmeshv1.MintedSessions) bool {
		return len(m.GetNode()) > names.Max || m.GetSessions() > maxSessions
	})
	report.Minted = slices.Clone(report.Minted[:min(len(report.Minted), maxMinters)])
}
