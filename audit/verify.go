package audit

import (
	"crypto/ed25519"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fileformat"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// FindingKind classifies a problem found in an audit log.
type FindingKind string

// The kinds of findings.
const (
	FindingMissing FindingKind = "missing" // records are absent from the log
	// FindingChanged means that the records do not match the signed root: at least one was modified, replaced
	// or moved.
	FindingChanged  FindingKind = "changed"
	FindingDamaged  FindingKind = "damaged"  // the log contains bytes that are not a valid frame
	FindingUnsigned FindingKind = "unsigned" // a checkpoint was not signed by the node
	FindingFork     FindingKind = "fork"     // the node signed two different trees
	FindingUnproved FindingKind = "unproved" // no checkpoint covers the records (yet)
	FindingNoRun    FindingKind = "no_run"   // a run is missing, or differs from how the next run describes it
	FindingDiffers  FindingKind = "differs"  // two aggregators hold different records at the same position
	// FindingCopied means that the next run started from an older copy of the node's data. No records are
	// missing.
	FindingCopied FindingKind = "copied"
	// FindingForged means that the node wrote a record that it is not allowed to write, or a record whose
	// timestamp contradicts the node's own checkpoints.
	FindingForged FindingKind = "forged"
	FindingClock  FindingKind = "clock" // the node's clock was wrong
	// FindingDeleted means that an aggregator claims to have deleted the records because of an age or size
	// limit.
	FindingDeleted FindingKind = "deleted"
	// FindingNewer means that a checkpoint uses a newer format than this binary supports, so the run cannot be
	// verified.
	FindingNewer FindingKind = "newer"
)

// Finding is a problem found in a run. If it concerns specific records, they are the range [From, To).
type Finding struct {
	Node string      `json:"node"`
	Run  string      `json:"run"`
	Kind FindingKind `json:"kind"`
	From uint64      `json:"from"`
	To   uint64      `json:"to"`
	Text string      `json:"text,omitempty"`
	// Since and Until bound when missing records were written, by the node's clock. They are zero if unknown.
	Since time.Time `json:"since,omitzero"`
	Until time.Time `json:"until,omitzero"`
	// Lost indicates that the report's Losses fully describe this finding.
	Lost bool `json:"lost,omitempty"`
	// Accepted indicates that an owner has accepted the losses that this finding describes.
	Accepted bool `json:"accepted,omitempty"`

	// OnlyReported marks missing records that are known only from the node's report to the leader.
	OnlyReported bool `json:"-"`
	// KeyLost marks records that are unproved because of ErrKeyLost.
	KeyLost bool `json:"-"`
}

func (f Finding) String() string {
	return fmt.Sprintf("%s/%s %d-%d %s: %s", f.Node, f.Run, f.From, f.To, f.Kind, f.Text)
}

// Alarming reports whether the finding indicates tampering. Unproved records alone are not alarming, because
// the last second of a growing audit log is always unproved.
func (f Finding) Alarming() bool {
	return f.Kind != FindingUnproved && f.Kind != FindingCopied && f.Kind != FindingClock &&
		f.Kind != FindingDeleted && !f.Accepted
}

// Absent reports whether the finding is about missing records or a missing run. An aggregator that was not
// queried may still have the data.
func (f Finding) Absent() bool { return f.Kind == FindingMissing || f.Kind == FindingNoRun }

// RunReport is the verification result for one run.
type RunReport struct {
	Node        string    `json:"node"`
	Run         string    `json:"run"`
	Records     uint64    `json:"records"`     // number of records present
	Proved      uint64    `json:"proved"`      // number of records covered by a verified checkpoint
	Size        uint64    `json:"size"`        // tree size of the largest verified checkpoint
	Root        string    `json:"root"`        // root hash of the largest verified checkpoint, in hexadecimal
	At          time.Time `json:"at"`          // time of the largest verified checkpoint
	Checkpoints uint64    `json:"checkpoints"` // number of verified checkpoints
	// Earlier is the number of Records that were not checked again because an earlier verification covered
	// them.
	Earlier uint64 `json:"earlier,omitempty"`
	// Countersigned is the size of the largest checkpoint that an aggregator countersigned.
	Countersigned uint64 `json:"countersigned"`
	// Gaps is the number of requests that the node reports having served without a record.
	Gaps     uint64    `json:"gaps"`
	Findings []Finding `json:"findings,omitempty"`
	// Losses lists the losses within this run, and between the previous stored run and this run.
	Losses []Loss `json:"-"`
}

// Report is the result of a verification, by node and run.
type Report struct {
	Runs []RunReport `json:"runs"`
}

// Findings returns all findings, in the order of the runs.
func (r Report) Findings() []Finding {
	var all []Finding
	for _, run := range r.Runs {
		all = append(all, run.Findings...)
	}
	return all
}

// OK reports whether nothing alarming was found.
func (r Report) OK() bool { return !slices.ContainsFunc(r.Findings(), Finding.Alarming) }

// ErrKeyLost is returned by Verifier.NodeKey for a node that may have been a member, but whose public key is
// lost. The node's checkpoints must then be countersigned by one of Verifier.Aggregators. Records that match
// such checkpoints do not count as proved, and are reported as a Loss with Unproved set.
var ErrKeyLost = errors.New("the node's public key is lost")

// Verifier checks audit logs using only public keys. The frames of each run must be added in order, but runs
// may be interleaved. It keeps the hashes of the records since the last checkpoint in memory.
type Verifier struct {
	// NodeKey returns the public key of a node. It is called once per run.
	NodeKey func(node string) (ed25519.PublicKey, error)
	// Writer returns what the mesh knows about a node, or nil if the node is unknown. The result is used to
	// detect records that the node is not allowed to write. Writer is called once per run.
	Writer func(node string) *Writer
	// Aggregators maps aggregator IDs to the public keys used to verify their countersignatures.
	Aggregators map[string]ed25519.PublicKey

	runs map[runKey]*runState
	held int // approximate memory use in bytes
}

// maxHeld limits a Verifier's memory use. It is far more than any intact log needs.
const maxHeld = 256 << 20

// Full reports whether findings and unsigned records have exceeded the Verifier's memory limit. The caller
// should then stop adding frames, because a malicious sender could otherwise exhaust memory.
func (v *Verifier) Full() bool { return v.held > maxHeld }

// size estimates the memory used for the run, in bytes.
func (s *runState) size() int {
	return 1024 + len(s.leaves)*len(Hash{}) + len(s.report.Findings)*512 + s.first + len(s.kept)*16
}

// change calls f with the state of a run, and updates the memory accounting.
func (v *Verifier) change(node string, run Run, f func(*runState)) {
	if s := v.runs[runKey{node, run}]; s != nil {
		v.held -= s.size()
	}
	s := v.state(node, run)
	f(s)
	v.held += s.size()
}

type runKey struct {
	node string
	run  Run
}

// runState is the verification state of one run.
type runState struct {
	report  RunReport
	key     ed25519.PublicKey
	keyLost bool
	// tree covers the records up to the last checkpoint or edge. After a checkpoint fails to match, it is nil
	// until the next edge.
	tree     *Tree
	leaves   []Hash // hashes of the records not yet added to tree
	from     uint64 // seq of the first record that the next checkpoint will verify
	next     uint64 // seq of the next record
	previous map[string]string
	first    int     // size in bytes of the run's first record, which is the source of the previous field
	repeated *uint64 // seq of the first record of the previous run that was written again, or nil
	writer   *Writer // nil if the node is unknown
	times    times
	// roots holds the root hash of the newest verified checkpoint, keyed by tree size. The next run's first
	// record refers to this root.
	roots   map[uint64]Hash
	claimed deletion // the latest deletion that an edge has claimed
	deleted deletion // the latest deletion whose edge a checkpoint has verified
	signed  uint64   // the largest size that the node has signed, whether or not the records match
	dated   int      // number of findings that setUntil has processed

	mark     mark
	resumed  uint64     // tree size of the bookmark passed to Resume, or 0
	kept     []span     // records before the bookmark that an aggregator still stores
	expected *RunReport // the report from the bookmark passed to Expect, or nil
	required uint64     // number of records that the node has reported having

	// The following fields are set by Report.
	settled uint64 // every record before this seq is verified or has a finding
	// cutShort is true if the next run, a bookmark or the node's own report refers to records of this run that
	// no checkpoint covers.
	cutShort   bool
	lostBefore []Loss // losses in the previous run
}

// deletion is an aggregator's claim that it deleted all records of a run before a sequence number.
type deletion struct {
	before uint64
	at     time.Time
	signed time.Time // when the node signed the last deleted record
}

// explain changes FindingMissing to FindingDeleted for the records that the deletion covers.
func (d deletion) explain(findings []Finding) {
	for i := range findings {
		if f := &findings[i]; f.Kind == FindingMissing && f.To <= d.before {
			age := d.at.Sub(d.signed)
			after := fmt.Sprintf("%d days", age/(24*time.Hour))
			if age < 48*time.Hour {
				after = age.Round(time.Second).String()
			}
			f.Kind = FindingDeleted
			f.Text = fmt.Sprintf("records %d to %d were deleted after %s; the node had signed the last one by %s",
				f.From, f.To-1, after, phrase.Time(d.signed))
		}
	}
}

// Add checks one frame of a node's audit log.
func (v *Verifier) Add(node string, f Frame) {
	v.change(node, f.Run, func(s *runState) {
		if s.beforeBookmark(f) {
			return
		}
		switch f.Kind {
		case EdgeFrame:
			s.edge(f)
		case RecordFrame:
			s.record(f)
		case CheckpointFrame:
			v.checkpoint(s, f.Body)
		}
	})
}

// Damaged records that a run's log contains invalid bytes where the next frame was expected.
func (v *Verifier) Damaged(node string, run Run, text string) {
	v.change(node, run, func(s *runState) { s.flag(FindingDamaged, s.next, s.next, text) })
}

// Differs records that two aggregators hold different records at the same position. Either one copy was
// modified or the node wrote both. The checkpoints show which is the case.
func (v *Verifier) Differs(node string, run Run, seq uint64, text string) {
	v.change(node, run, func(s *runState) { s.flagEach(FindingDiffers, seq, text) })
}

func (v *Verifier) state(node string, run Run) *runState {
	k := runKey{node, run}
	if s := v.runs[k]; s != nil {
		return s
	}

	s := &runState{report: RunReport{Node: node, Run: run.String()}, tree: NewTree(), roots: map[uint64]Hash{}}
	if v.runs == nil {
		v.runs = map[runKey]*runState{}
	}
	v.runs[k] = s

	key, err := v.NodeKey(node)
	s.keyLost = errors.Is(err, ErrKeyLost)
	if err != nil && !s.keyLost {
		s.flag(FindingUnsigned, 0, 0, fmt.Sprintf("no public key for %s: %v", node, err))
	}

	s.key = key
	if v.Writer != nil {
		s.writer = v.Writer(node)
	}
	s.times.begin(run)
	return s
}

func (s *runState) flag(kind FindingKind, from, to uint64, text string) {
	s.report.Findings = append(s.report.Findings,
		Finding{Node: s.report.Node, Run: s.report.Run, Kind: kind, From: from, To: to, Text: text})
}

// missing adds a finding that the records [s.next, to) are missing.
func (s *runState) missing(to uint64, text string) {
	s.flag(FindingMissing, s.next, to, text)
	s.report.Findings[len(s.report.Findings)-1].Since = s.times.last
}

// setUntil sets Until on new FindingMissing findings to at, the time of the frame that follows the missing
// records.
func (s *runState) setUntil(at time.Time) {
	for ; s.dated < len(s.report.Findings); s.dated++ {
		if f := &s.report.Findings[s.dated]; f.Kind == FindingMissing {
			if at.Before(f.Since) {
				return // This record summarizes or repeats earlier events, so the missing records may be newer.
			}
			f.Until = at
		}
	}
}

// flagEach adds a finding for a single record. Consecutive records with the same problem share one finding.
func (s *runState) flagEach(kind FindingKind, seq uint64, text string) {
	if n := len(s.report.Findings); n > 0 {
		if last := &s.report.Findings[n-1]; last.Kind == kind && last.To == seq && last.Text == text {
			last.To++
			return
		}
	}
	s.flag(kind, seq, seq+1, text)
}

// edge handles an edge frame. After missing or mismatched records, the edge restores the tree so that
// verification can continue without them.
func (s *runState) edge(f Frame) {
	tree, err := f.Tree()
	switch {
	case err != nil:
		s.flag(FindingDamaged, f.Seq, f.Seq, err.Error())
		return
	case !f.DeletedAt().IsZero():
		s.claimed = deletion{before: f.Seq, at: f.DeletedAt()}
	}

	switch {
	case f.Seq < s.next:
		return // the edge adds nothing, because later records have already been read
	case f.Seq > s.next:
		s.missing(f.Seq, "records are not in the audit log")
	case s.tree != nil:
		// Keep the tree computed so far. If it was just verified, the edge must match it.
		if len(s.leaves) == 0 && s.from == f.Seq && s.tree.Root() != tree.Root() {
			s.flag(FindingDamaged, f.Seq, f.Seq, "the stored edge does not match the Merkle tree")
		}
		return
	}

	s.unproved("before records that are missing")
	s.tree, s.leaves, s.from, s.next = tree, nil, f.Seq, f.Seq
}

// unproved adds a finding for any records that no checkpoint has covered yet.
func (s *runState) unproved(text string) {
	if s.next > s.from {
		s.flag(FindingUnproved, s.from, s.next, text)
	}
}

func (s *runState) record(f Frame) {
	switch {
	case f.Seq < s.next:
		s.flag(FindingChanged, f.Seq, f.Seq+1, "the record is a duplicate")
		return
	case f.Seq > s.next:
		s.missing(f.Seq, "records are not in the audit log")
		s.unproved("before records that are missing")
		s.tree, s.leaves, s.from, s.next = nil, nil, f.Seq, f.Seq
	}

	s.leaves = append(s.leaves, LeafHash(f.Body))
	s.next++
	s.report.Records++

	rec, err := Decode(f.Body)
	if err != nil {
		s.flagEach(FindingForged, f.Seq, "not a valid record")
		return
	}
	s.setUntil(rec.Time)
	if rec.Kind == KindGap && rec.Gap != nil {
		s.report.Gaps += rec.Gap.Count
	}
	if f.Seq == 0 && rec.Kind == KindRun {
		s.previous, s.first = rec.Detail, len(f.Body)
	}

	if s.writer != nil {
		if reason := s.writer.Implausible(&rec); reason != "" {
			s.flagEach(FindingForged, f.Seq, reason)
		}
	}

	if of, err := ParseID(rec.Detail["of"]); err == nil && of.Node == s.report.Node &&
		of.Run == s.previous["previous_run"] {
		if s.repeated == nil || of.Seq < *s.repeated {
			s.repeated = &of.Seq
		}
	}

	s.times.note(f.Seq, &rec)
}

// open verifies the node's signature on a checkpoint or, if the node's key is lost, a countersignature.
func (v *Verifier) open(s *runState, signed []byte) (Checkpoint, error) {
	if !s.keyLost {
		return OpenCheckpoint(signed, s.report.Node, s.key)
	}

	c, err := Peek(signed)
	if err != nil {
		return c, err
	}
	for aggregator, key := range v.Aggregators {
		if _, err := VerifyCountersignature(signed, aggregator, key); err == nil && c.Node == s.report.Node {
			return c, nil
		}
	}
	return c, errors.New("the mesh does not know the node, and no aggregator has countersigned its checkpoint")
}

// matched accounts for the records [from, to), which match a checkpoint. They count as proved unless the
// node's key is lost.
func (s *runState) matched(from, to uint64) {
	if !s.keyLost {
		s.report.Proved += to - from
		return
	}
	for seq := from; seq < to; seq++ {
		s.flagEach(FindingUnproved, seq, ErrKeyLost.Error())
		s.report.Findings[len(s.report.Findings)-1].KeyLost = true
	}
}

func (v *Verifier) checkpoint(s *runState, signed []byte) {
	c, err := v.open(s, signed)
	if errors.Is(err, fileformat.ErrNewer) {
		s.flag(FindingNewer, s.from, s.next, err.Error())
		return
	}
	if err == nil && c.Run.String() != s.report.Run {
		err = fmt.Errorf("the checkpoint belongs to run %s", c.Run)
	}
	if err != nil {
		s.flag(FindingUnsigned, s.from, s.next, err.Error())
		return
	}

	if root, ok := s.roots[c.Size]; ok && root != c.Root {
		s.flag(FindingFork, c.Size, c.Size, fmt.Sprintf("signed roots %x and %x", root[:8], c.Root[:8]))
		return
	}

	s.signed = max(s.signed, c.Size)
	if c.Size > s.next {
		s.missing(c.Size, "a checkpoint was signed over records that are not in the audit log")
		s.setUntil(c.Time)
		s.unproved("before records that are missing")
		s.tree, s.leaves, s.from, s.next = nil, nil, c.Size, c.Size
		return
	}
	if c.Size < s.from {
		return // the checkpoint adds nothing, because later records are already verified
	}

	s.setUntil(c.Time)
	n := c.Size - s.from
	rewritten := s.expected.contradicts(c.Size, c.Root)
	if s.tree != nil {
		for _, leaf := range s.leaves[:n] {
			// Compare roots leaf by leaf, because a rewritten log need not have a checkpoint at the bookmark's
			// size.
			s.tree.Append(leaf)
			if s.expected != nil && s.expected.Size == s.tree.Size() {
				rewritten = s.expected.contradicts(s.tree.Size(), s.tree.Root())
			}
		}
	}
	s.leaves = s.leaves[n:]

	if s.tree == nil || s.tree.Root() != c.Root {
		if s.tree != nil {
			s.flag(FindingChanged, s.from, c.Size, fmt.Sprintf("the signed root at %d does not match these records",
				c.Size))
		} else if n > 0 {
			s.flag(FindingUnproved, s.from, c.Size, "after records that are missing or changed")
		}
		s.tree, s.from = nil, c.Size
		return
	}

	s.matched(s.from, c.Size)
	s.from = c.Size
	s.report.Checkpoints++
	s.report.Size, s.report.Root = c.Size, fmt.Sprintf("%x", c.Root[:])
	clear(s.roots)
	s.roots[c.Size] = c.Root
	defer s.setMark()

	if rewritten {
		s.flag(FindingFork, s.expected.Size, s.expected.Size, "these records differ from the ones verified earlier")
	}
	if s.claimed.before == c.Size {
		s.deleted = s.claimed
		s.deleted.signed = c.Time
	}

	stored := time.Time{}
	for aggregator, key := range v.Aggregators {
		if at, err := VerifyCountersignature(signed, aggregator, key); err == nil {
			s.report.Countersigned, stored = c.Size, at
			break
		}
	}

	if n > 0 {
		s.times.grown = c.Time
	} else if s.times.repeated(c) {
		return
	}
	s.report.At = c.Time
	s.times.check(s, c, stored)
}
