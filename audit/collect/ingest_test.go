package collect_test

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const run = audit.Run(0x0192000000000001)

// handmadeLog is an audit log with arbitrary record bodies, as a misbehaving node could write it.
type handmadeLog struct {
	node   string
	run    audit.Run
	tree   *audit.Tree
	frames []byte
}

func newHandmadeLog(node string, bodies ...string) *handmadeLog {
	h := &handmadeLog{node: node, run: run, tree: audit.NewTree()}
	for _, b := range bodies {
		h.frames = audit.AppendFrame(h.frames, audit.Frame{Run: h.run, Seq: h.tree.Size(), Body: []byte(b)})
		h.tree.Append(audit.LeafHash([]byte(b)))
	}
	return h
}

func (h *handmadeLog) framesMessage() *iapmeshv1.ShipRequest {
	return &iapmeshv1.ShipRequest{Message: &iapmeshv1.ShipRequest_Frames{Frames: &iapmeshv1.ShipFrames{Run: h.run.String(), Frames: h.frames}}}
}

func (h *handmadeLog) checkpointMessage(t testing.TB, by string) *iapmeshv1.ShipRequest {
	t.Helper()
	c := audit.Checkpoint{Mesh: "m", Node: h.node, Run: h.run, Size: h.tree.Size(), Root: h.tree.Root(),
		Time: time.Unix(1_800_000_000, 0)}
	signed, err := c.Sign(audit.SignWith(key(by)))
	if err != nil {
		t.Fatal(err)
	}
	return &iapmeshv1.ShipRequest{Message: &iapmeshv1.ShipRequest_Checkpoint{Checkpoint: &iapmeshv1.ShipCheckpoint{Run: h.run.String(), Note: signed}}}
}

// scriptedShipStream is an in-memory Ship stream. The in field holds the node's messages, and the out field
// collects the aggregator's replies.
type scriptedShipStream struct {
	grpc.ServerStream
	ctx context.Context
	in  []*iapmeshv1.ShipRequest
	out []*iapmeshv1.ShipResponse

	before func(left int) // if set, called before each incoming message with the number of messages left
}

func (c *scriptedShipStream) Context() context.Context { return c.ctx }

func (c *scriptedShipStream) Recv() (*iapmeshv1.ShipRequest, error) {
	if len(c.in) == 0 {
		return nil, context.Canceled
	}
	if c.before != nil {
		c.before(len(c.in))
	}
	m := c.in[0]
	c.in = c.in[1:]
	return m, nil
}

func (c *scriptedShipStream) Send(m *iapmeshv1.ShipResponse) error {
	c.out = append(c.out, m)
	return nil
}

// shipMessages sends a hello and then the given messages as node. It returns the welcome and the replies
// that follow it.
func shipMessages(
	a *collect.Aggregator, node string, in ...*iapmeshv1.ShipRequest,
) (*iapmeshv1.ShipWelcome, []*iapmeshv1.ShipResponse, error) {
	hello := &iapmeshv1.ShipRequest{Message: &iapmeshv1.ShipRequest_Hello{Hello: &iapmeshv1.ShipHello{Runs: []string{run.String()}}}}
	c := &scriptedShipStream{ctx: metadata.NewIncomingContext(context.Background(), metadata.Pairs("node", node)),
		in: slices.Concat([]*iapmeshv1.ShipRequest{hello}, in)}
	err := fault.FromStatus(a.Ship(c))
	if len(c.out) == 0 {
		return nil, nil, err
	}
	return c.out[0].GetWelcome(), c.out[1:], err
}

// The aggregator limits what it accepts from a removed node: the bytes, the number of runs, and the records
// that no checkpoint proves.
func TestAggregatorLimitsIngestFromRemovedNode(t *testing.T) {
	t.Parallel()
	trusted := false
	open := func() *collect.Aggregator {
		a, err := collect.Open(collect.Config{
			Dir: t.TempDir(), Mesh: "m", Node: "agg", Signer: audit.SignWith(key("agg")), NodeKey: public,
			Trusted: func(string) bool { return trusted },
			Peer:    func(ctx context.Context) (string, error) { return "n1", nil },
		})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { a.Close() })
		return a
	}

	a := open()
	h := newHandmadeLog("n1", `{"kind":"run"}`, `{"kind":"decision"}`)
	if _, out, err := shipMessages(a, "n1", h.framesMessage(), h.checkpointMessage(t, "n1")); fault.Is(err, fault.Exhausted) ||
		len(out) != 1 || out[0].GetAck().GetNextSeq() != 2 {
		t.Fatalf("shipping the removed node's remaining records: replies %v, error %v; want an acknowledgement of 2 records",
			out, err)
	}

	startRuns := func(n int) (err error) { // starts n empty runs
		for i := 0; err == nil && i < n; i++ {
			none := &iapmeshv1.ShipRequest{Message: &iapmeshv1.ShipRequest_Frames{Frames: &iapmeshv1.ShipFrames{Run: audit.Run(uint64(run) + uint64(i) + 1).String()}}}
			if _, _, err = shipMessages(a, "n1", none); !fault.Is(err, fault.Exhausted) {
				err = nil // any other error only marks the end of the stream
			}
		}
		return err
	}

	if err := startRuns(100); !fault.Is(err, fault.Exhausted) {
		t.Errorf("starting 100 runs as a removed node: got error %v, want Exhausted", err)
	}
	if _, _, err := shipMessages(a, "n1", h.checkpointMessage(t, "n1")); fault.Is(err, fault.Exhausted) {
		t.Errorf("checkpoint for a known run: got error %v, want it not to be Exhausted", err)
	}

	trusted = true
	if err := startRuns(100); err != nil {
		t.Errorf("starting 100 runs once the node is trusted again: got error %v, want none", err)
	}

	trusted = false
	for records, refused := range map[int]bool{100: false, 200: true} { // 6 MB and 12 MB without a checkpoint
		fat := newHandmadeLog("n1")
		for range records {
			fat.frames = audit.AppendFrame(fat.frames,
				audit.Frame{Run: run, Seq: fat.tree.Size(), Body: make([]byte, 60<<10)})
			fat.tree.Append(audit.LeafHash(make([]byte, 60<<10)))
		}
		if _, _, err := shipMessages(open(), "n1", fat.framesMessage()); fault.Is(err, fault.Exhausted) != refused {
			t.Errorf("%d large records without a checkpoint: got error %v, want Exhausted = %v", records, err, refused)
		}
	}
}

// blockingSigner blocks in Sign until release is closed. Meanwhile the caller holds the lock of a run, as
// it would with an unresponsive disk.
type blockingSigner struct {
	audit.Signer
	asked, release chan struct{}
}

func (s *blockingSigner) Sign(message []byte) ([]byte, error) {
	s.asked <- struct{}{}
	<-s.release
	return s.Signer.Sign(message)
}

// A removed node that ships its remaining records may have to wait for its run's lock. Other nodes must not
// wait with it.
func TestRemovedNodeDoesNotBlockIngestOfOthers(t *testing.T) {
	t.Parallel()
	disk := &blockingSigner{audit.SignWith(key("agg")), make(chan struct{}), make(chan struct{})}
	admitting := make(chan string, 100)
	a, err := collect.Open(collect.Config{
		Dir: t.TempDir(), Mesh: "m", Node: "agg", Signer: disk, NodeKey: public,
		Trusted: func(node string) bool {
			admitting <- node
			return false
		},
		Peer: func(ctx context.Context) (string, error) {
			md, _ := metadata.FromIncomingContext(ctx)
			return md.Get("node")[0], nil
		},
	})
	if err != nil {
		t.Fatal(err)
	}

	first, more, other := newHandmadeLog("n1", "a"), newHandmadeLog("n1", "a", "b"), newHandmadeLog("n2", "a")
	note := first.checkpointMessage(t, "n1")
	var waiting sync.WaitGroup
	waiting.Go(func() { _, _, _ = shipMessages(a, "n1", first.framesMessage(), note) })
	t.Cleanup(func() {
		close(disk.release)
		waiting.Wait()
		a.Close()
	})

	<-disk.asked
	waiting.Go(func() { _, _, _ = shipMessages(a, "n1", more.framesMessage()) })
	for range 3 { // one check each for the frames, the checkpoint and the second stream's frames
		if node := <-admitting; node != "n1" {
			t.Fatalf("Trusted was called for node %s, want n1", node)
		}
	}

	done := make(chan error, 1)
	go func() {
		_, _, err := shipMessages(a, "n2", other.framesMessage())
		done <- err
	}()
	select {
	case err := <-done:
		if fault.Is(err, fault.Exhausted) {
			t.Errorf("shipping as n2: got error %v, want it not to be Exhausted", err)
		}
	case <-time.After(patience):
		t.Error("shipping as n2 timed out, want it not to wait for the lock of n1")
	}
}

// A stream may outlive its store. It must not write to the store after Close.
func TestShipWritesNothingAfterStoreIsClosed(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	a := open(t, dir)
	h := newHandmadeLog("n1", "a", "b")
	c := &scriptedShipStream{ctx: metadata.NewIncomingContext(t.Context(), metadata.Pairs("node", "n1")),
		in: []*iapmeshv1.ShipRequest{
			{Message: &iapmeshv1.ShipRequest_Hello{Hello: &iapmeshv1.ShipHello{}}}, h.framesMessage(), h.checkpointMessage(t, "n1"),
		}}
	c.before = func(left int) {
		if left == 1 {
			if err := a.Close(); err != nil {
				t.Error(err)
			}
		}
	}

	if err := fault.FromStatus(a.Ship(c)); !fault.Is(err, fault.Unavailable) {
		t.Errorf("checkpoint after Close: got error %v, want Unavailable", err)
	}
	if runs, err := filepath.Glob(filepath.Join(dir, "n1", "*")); err != nil || len(runs) != 0 {
		t.Errorf("run directories = %v, error %v; want none", runs, err)
	}
	if len(c.out) != 1 {
		t.Errorf("replies = %v, want only the welcome", c.out)
	}
}

func TestAggregatorRejectsInvalidShipMessages(t *testing.T) {
	t.Parallel()
	good := newHandmadeLog("n1", `{"kind":"run"}`, `{"kind":"decision"}`)
	tail := newHandmadeLog("n1", "a", "b", "c")
	_, n, _ := audit.DecodeFrame(tail.frames)
	tail.frames = tail.frames[n:]
	flipped := newHandmadeLog("n1", "a")
	flipped.frames[audit.FrameHeader] ^= 1
	elsewhere := newHandmadeLog("n1", "a")
	elsewhere.run++
	noteInside := newHandmadeLog("n1", "a")
	noteInside.frames = audit.AppendFrame(nil,
		audit.Frame{Kind: audit.CheckpointFrame, Run: run, Body: []byte("x")})
	badEdge := newHandmadeLog("n1")
	badEdge.frames = audit.AppendFrame(nil, audit.Frame{Kind: audit.EdgeFrame, Run: run, Seq: 5,
		Body: []byte{0, 1}})
	otherMesh := audit.Checkpoint{Mesh: "m2", Node: "n1", Run: run, Time: time.Unix(1, 0)}
	foreign, err := otherMesh.Sign(audit.SignWith(key("n1")))
	if err != nil {
		t.Fatal(err)
	}

	for name, tc := range map[string]struct {
		node string
		in   []*iapmeshv1.ShipRequest
		kind fault.Kind
	}{
		"another key's checkpoint": {"n1", []*iapmeshv1.ShipRequest{good.framesMessage(), good.checkpointMessage(t, "n2")},
			fault.Denied},
		"another node's checkpoint": {"n2", []*iapmeshv1.ShipRequest{good.framesMessage(), good.checkpointMessage(t, "n1")},
			fault.Denied},
		"a node without a key": {"stranger",
			[]*iapmeshv1.ShipRequest{good.framesMessage(), good.checkpointMessage(t, "n1")}, fault.NotFound},
		"a path for a name": {"..", nil, fault.Invalid},
		"a gap":             {"n1", []*iapmeshv1.ShipRequest{tail.framesMessage()}, fault.Invalid},
		"a flipped bit":     {"n1", []*iapmeshv1.ShipRequest{flipped.framesMessage()}, fault.Invalid},
		"frames of another run": {"n1",
			[]*iapmeshv1.ShipRequest{{Message: &iapmeshv1.ShipRequest_Frames{Frames: &iapmeshv1.ShipFrames{Run: elsewhere.run.String(), Frames: good.frames}}}}, fault.Invalid},
		"a note among frames":        {"n1", []*iapmeshv1.ShipRequest{noteInside.framesMessage()}, fault.Invalid},
		"an edge that is none":       {"n1", []*iapmeshv1.ShipRequest{badEdge.framesMessage()}, fault.Invalid},
		"a checkpoint of the future": {"n1", []*iapmeshv1.ShipRequest{good.checkpointMessage(t, "n1")}, fault.Invalid},
		"another mesh": {"n1",
			[]*iapmeshv1.ShipRequest{{Message: &iapmeshv1.ShipRequest_Checkpoint{Checkpoint: &iapmeshv1.ShipCheckpoint{
				Run: run.String(), Note: foreign}}}}, fault.Invalid},
		"a run that is no run": {"n1",
			[]*iapmeshv1.ShipRequest{{Message: &iapmeshv1.ShipRequest_Frames{Frames: &iapmeshv1.ShipFrames{Run: "../x"}}}}, fault.Invalid},
		"an empty message": {"n1", []*iapmeshv1.ShipRequest{{}}, fault.Invalid},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a := open(t, t.TempDir())
			defer a.Close()

			_, answers, err := shipMessages(a, tc.node, tc.in...)
			if !fault.Is(err, tc.kind) || len(answers) != 0 {
				t.Errorf("Ship: got error %v and replies %v, want kind %v and no replies", err, answers, tc.kind)
			}
			for e, err := range a.Records(t.Context(), collect.Filter{}) {
				t.Errorf("the store returned record %v with error %v, want it to be empty", e.ID, err)
			}
		})
	}
}

func TestAggregatorReportsForkedLogAndRejectsItsLaterRecords(t *testing.T) {
	t.Parallel()
	logOf := func(paths ...string) *handmadeLog {
		var bodies []string
		for _, path := range paths {
			r := audit.Record{Kind: audit.KindDecision, Time: time.Unix(1_800_000_000, 0), Path: path}
			bodies = append(bodies, string(r.AppendJSON(nil)))
		}
		return newHandmadeLog("n1", bodies...)
	}
	first, other, longer := logOf("a", "b", "c"), logOf("a", "X", "c"), logOf("a", "b", "c", "d")
	for name, in := range map[string][]*iapmeshv1.ShipRequest{
		"other records":         {other.framesMessage()},
		"another signed root":   {other.checkpointMessage(t, "n1")},
		"a root that is none's": {longer.framesMessage(), logOf("a", "b", "c", "D").checkpointMessage(t, "n1")},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			a := open(t, dir)
			_, answers, _ := shipMessages(a, "n1", first.framesMessage(), first.checkpointMessage(t, "n1"), first.framesMessage(),
				first.checkpointMessage(t, "n1"))
			if len(answers) != 2 || answers[0].GetAck().GetNextSeq() != 3 || answers[1].GetAck() == nil {
				t.Fatalf("replies to the original log, sent twice = %v; want two acknowledgements, starting with 3 records",
					answers)
			}
			if root := first.tree.Root(); !bytes.Equal(answers[0].GetAck().GetRoot(), root[:]) {
				t.Error("the acknowledged root differs from the root of the original log")
			}

			_, answers, _ = shipMessages(a, "n1", in...)
			if len(answers) != 1 || answers[0].GetFork() == nil {
				t.Fatalf("replies to the conflicting log = %v, want one fork notice", answers)
			}
			if evidence, err := os.ReadFile(filepath.Join(dir, "n1", run.String(), "forked")); err != nil ||
				len(evidence) == 0 {
				t.Errorf("evidence file = %s, error %v; want a non-empty file", evidence, err)
			}

			if err := a.Close(); err != nil {
				t.Fatal(err)
			}
			a = open(t, dir)
			defer a.Close()
			_, answers, _ = shipMessages(a, "n1", longer.framesMessage(), longer.checkpointMessage(t, "n1"))
			if len(answers) != 2 || !answers[0].GetFork().GetExact() || answers[0].GetFork().GetSeq() != 3 ||
				answers[1].GetFork() == nil {
				t.Errorf("replies after a restart = %v, want two fork notices, the first naming exactly record 3", answers)
			}

			if got := paths(t, a, collect.Filter{}); !slices.Equal(got, []string{"a", "b", "c"}) {
				t.Errorf("paths of the stored records = %q, want only the original log's a, b and c", got)
			}
		})
	}
}

func TestAggregatorTellsConnectingNodeWhereToResume(t *testing.T) {
	t.Parallel()
	a := open(t, t.TempDir())
	defer a.Close()
	h := newHandmadeLog("n1", "a", "b")
	if w, _, _ := shipMessages(a, "n1", h.framesMessage(), h.checkpointMessage(t, "n1")); w == nil || len(w.Positions) != 0 {
		t.Errorf("first welcome = %v, want no positions", w)
	}

	longer := newHandmadeLog("n1", "a", "b", "c")
	w, _, _ := shipMessages(a, "n1", longer.framesMessage()) // without a checkpoint, the new record must be sent again
	if len(w.GetPositions()) != 1 || w.GetPositions()[0].GetNextSeq() != 2 {
		t.Errorf("welcome after two proved records = %v, want one position with next record 2", w)
	}
	if w, _, _ = shipMessages(a, "n1"); w.GetPositions()[0].GetNextSeq() != 2 {
		t.Errorf("welcome after an unproved record = %v, want the next record to stay 2", w)
	}

	if w, _, _ := shipMessages(a, "n2"); w == nil || len(w.Positions) != 0 {
		t.Errorf("welcome for another node = %v, want no positions", w)
	}
}

func TestOpenRejectsStoreThatIsAlreadyOpen(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	a := open(t, dir)
	defer a.Close()

	cfg := collect.Config{Dir: dir, Mesh: "m", Node: "agg", Signer: audit.SignWith(key("agg")), NodeKey: public,
		Peer: func(context.Context) (string, error) { return "", errors.New("nobody") }}
	if _, err := collect.Open(cfg); !fault.Is(err, fault.Conflict) {
		t.Errorf("second Open: got error %v, want Conflict", err)
	}

	if err := (collect.Config{}).Validate(); err == nil {
		t.Error("Validate accepted an empty configuration, want an error")
	}
}

func FuzzShip(f *testing.F) {
	h := newHandmadeLog("n1", "a", "b")
	f.Add(h.frames, h.checkpointMessage(f, "n1").GetCheckpoint().GetNote())
	f.Add(audit.AppendFrame(nil, audit.EdgeOf(run, h.tree)), []byte("x\n\n— y z\n"))
	f.Add([]byte{0, 0, 0, 0, 1}, []byte{})

	dir := f.TempDir()
	f.Fuzz(func(t *testing.T, frames, note []byte) {
		sub, err := os.MkdirTemp(dir, "")
		if err != nil {
			t.Fatal(err)
		}
		defer os.RemoveAll(sub)
		a := open(t, sub)
		defer a.Close()

		_, answers, _ := shipMessages(a, "n1",
			&iapmeshv1.ShipRequest{Message: &iapmeshv1.ShipRequest_Frames{Frames: &iapmeshv1.ShipFrames{Run: run.String(), Frames: frames}}},
			&iapmeshv1.ShipRequest{Message: &iapmeshv1.ShipRequest_Checkpoint{Checkpoint: &iapmeshv1.ShipCheckpoint{Run: run.String(), Note: note}}})
		for _, m := range answers {
			if m.GetAck() != nil {
				if _, err := audit.OpenCheckpoint(note, "n1", must.Get(public("n1"))); err != nil {
					t.Errorf("the aggregator acknowledged a checkpoint that n1 did not sign: %v", err)
				}
			}
		}
	})
}

func FuzzStoredSegment(f *testing.F) {
	h := newHandmadeLog("n1", `{"kind":"decision"}`, `{"kind":"outcome"}`)
	seg := append(audit.AppendFrame(nil, audit.EdgeOf(run, audit.NewTree())), h.frames...)
	noted := audit.AppendFrame(bytes.Clone(seg), audit.Frame{Kind: audit.CheckpointFrame, Run: run, Seq: 2,
		Body: h.checkpointMessage(f, "n1").GetCheckpoint().GetNote()})
	f.Add(noted)
	f.Add(seg[:len(seg)-3])
	f.Add(append(bytes.Clone(noted), noted...))

	dir := f.TempDir()
	f.Fuzz(func(t *testing.T, data []byte) {
		sub, err := os.MkdirTemp(dir, "")
		if err != nil {
			t.Fatal(err)
		}
		defer os.RemoveAll(sub)

		runDir := filepath.Join(sub, "n1", run.String())
		if err := os.MkdirAll(runDir, 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(filepath.Join(runDir, "00000000000000000000.segment"), data, 0o600); err != nil {
			t.Fatal(err)
		}

		if _, err := collect.VerifyStore(sub, verifier()); err != nil {
			t.Errorf("VerifyStore failed on the fuzzed segment: %v", err)
		}

		a := open(t, sub)
		defer a.Close()
		for _, err := range a.Records(t.Context(), collect.Filter{}) {
			if err != nil {
				t.Errorf("query failed on the fuzzed segment: %v", err)
			}
		}

		if _, _, err := shipMessages(a, "n1", h.framesMessage()); fault.Is(err, fault.Internal) {
			t.Errorf("Ship: got error %v, want anything but Internal", err)
		}
	})
}
