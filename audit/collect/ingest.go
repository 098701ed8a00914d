package collect

import (
	"errors"
	"io"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/ship"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Ship receives a node's audit log. After a hello and welcome handshake, the node sends frames and
// checkpoints, and each checkpoint is acknowledged once it has been verified and stored. Ship returns Invalid
// if the node violates the protocol, Denied if a signature is wrong, and Unavailable if the store cannot be
// written.
func (a *Aggregator) Ship(stream iapmeshv1.AuditIngestService_ShipServer) error {
	err := a.ship(stream)
	if err != nil && !errors.Is(err, io.EOF) {
		return fault.ToStatus(err)
	}
	return nil
}

func (a *Aggregator) ship(stream iapmeshv1.AuditIngestService_ShipServer) error {
	node, err := a.cfg.Peer(stream.Context())
	if err != nil {
		return err
	}
	if err := audit.CheckName(node); err != nil {
		return err
	}
	if node == archiveDir {
		return fault.New(fault.Invalid, "ship: invalid node id %q", node)
	}

	first, err := stream.Recv()
	if err != nil {
		return err
	}
	resending, err := a.sendWelcome(stream, node, first.GetHello())
	if err != nil {
		return err
	}

	defer a.closeFiles(node, resending)
	for {
		req, err := stream.Recv()
		if err != nil {
			return err
		}
		if a.stopping.Load() {
			return fault.New(fault.Unavailable, "ship: this aggregator is shutting down")
		}

		answer, err := a.handle(node, req, resending)
		if err != nil {
			return err
		}
		if answer != nil {
			// No peer copies from a removed aggregator. Withhold the acknowledgment so that the node sends its
			// records elsewhere.
			if a.cfg.Left != nil && a.cfg.Left(a.cfg.Node) {
				return fault.New(fault.Unavailable, "ship: this aggregator has left the mesh")
			}
			if err := stream.Send(answer); err != nil {
				return err
			}
		}
	}
}

// closeFiles closes the files of the runs that a stream has written to.
func (a *Aggregator) closeFiles(node string, runs map[audit.Run]bool) {
	for run := range runs {
		a.mu.Lock()
		l := a.runs[runKey{node, run, firstHand}]
		a.mu.Unlock()
		if l != nil {
			l.mu.Lock()
			_ = l.closeFile() // the data has already been synced
			l.mu.Unlock()
		}
	}
}

// sendWelcome tells the node where to resume each stored run, and returns those runs. Forked runs map to true
// and are omitted from the welcome. The node resends them from the last acknowledged record, so that each
// record can be compared.
func (a *Aggregator) sendWelcome(
	stream iapmeshv1.AuditIngestService_ShipServer, node string, hello *iapmeshv1.ShipHello,
) (resending map[audit.Run]bool, err error) {
	if hello == nil || len(hello.Runs) > ship.MaxRuns {
		return nil, fault.New(fault.Invalid, "ship: the first message must be hello, with at most %d runs",
			ship.MaxRuns)
	}

	stored, err := runsOf(a.cfg.Dir, node)
	if err != nil {
		return nil, err
	}
	have := map[audit.Run]bool{}
	for _, run := range stored {
		have[run] = true
	}

	resending = map[audit.Run]bool{}
	welcome := &iapmeshv1.ShipWelcome{}
	for _, name := range hello.Runs {
		run, err := audit.ParseRun(name)
		if err != nil {
			return nil, err
		}
		if !have[run] {
			continue
		}
		l, err := a.log(node, run)
		if err != nil {
			return nil, err
		}
		next := l.restart()
		if resending[run] = l.hasForked(); resending[run] {
			continue
		}
		welcome.Positions = append(welcome.Positions, &iapmeshv1.RunPosition{Run: name, NextSeq: next})
	}

	return resending, stream.Send(
		&iapmeshv1.ShipResponse{Message: &iapmeshv1.ShipResponse_Welcome{Welcome: welcome}})
}

// handle processes one message and returns the response, or nil if there is none. resending marks the runs
// that the node is resending from the last acknowledged record.
func (a *Aggregator) handle(
	node string, req *iapmeshv1.ShipRequest, resending map[audit.Run]bool,
) (*iapmeshv1.ShipResponse, error) {
	var name string
	var payload []byte
	switch m := req.GetMessage().(type) {
	case *iapmeshv1.ShipRequest_Frames:
		name, payload = m.Frames.GetRun(), m.Frames.GetFrames()
	case *iapmeshv1.ShipRequest_Checkpoint:
		name, payload = m.Checkpoint.GetRun(), m.Checkpoint.GetNote()
	default:
		return nil, fault.New(fault.Invalid, "ship: the message has neither frames nor a checkpoint")
	}

	run, err := audit.ParseRun(name)
	if err != nil {
		return nil, err
	}
	maxPending, err := a.admit(node, run, req.GetFrames().GetFrames())
	if err != nil {
		return nil, err
	}
	l, err := a.log(node, run)
	if err != nil {
		return nil, err
	}

	if _, ok := resending[run]; !ok {
		resending[run] = false
	}
	if l.hasForked() {
		return a.handleForked(l, req, resending[run])
	}

	var answer *iapmeshv1.ShipResponse
	if req.GetFrames() != nil {
		err = l.receive(payload, maxPending)
	} else {
		answer, err = a.prove(l, payload)
	}

	var fork *errFork
	switch {
	case err == nil:
		if answer != nil {
			a.setStoreErr(nil)
		}
		return answer, nil
	case errors.As(err, &fork):
		a.recordFork(l, fork, payload)
		return forkAlarm(l, fork, false), nil
	case fault.Is(err, fault.Unavailable):
		a.evictLane(l)
		a.setStoreErr(err)
	}
	return nil, err
}

// handleForked processes a message for a forked run, of which nothing more is stored. It still tells the node
// which records were stored, so that the node can send the others in another run. That position is only exact
// if the node is resending the run.
func (a *Aggregator) handleForked(
	l *runLog, req *iapmeshv1.ShipRequest, resending bool,
) (*iapmeshv1.ShipResponse, error) {
	before := &errFork{text: "the run has forked before"}
	if frames := req.GetFrames(); frames != nil {
		if !resending {
			return nil, nil // the fork is reported with the next checkpoint
		}
		seq, refused, err := l.firstRefused(frames.GetFrames())
		if err != nil || !refused {
			return nil, err
		}
		before.seq = seq
		return forkAlarm(l, before, true), nil
	}
	if resending {
		if answer, err := a.prove(l, req.GetCheckpoint().GetNote()); err == nil && answer != nil {
			return answer, nil
		}
	}
	return forkAlarm(l, before, false), nil
}

func forkAlarm(l *runLog, fork *errFork, exact bool) *iapmeshv1.ShipResponse {
	return &iapmeshv1.ShipResponse{Message: &iapmeshv1.ShipResponse_Fork{
		Fork: &iapmeshv1.ForkAlarm{Run: l.run.String(), Seq: fork.seq, Message: fork.text, Exact: exact}}}
}

// prove verifies a checkpoint, stores the records that it covers, and returns the acknowledgment.
func (a *Aggregator) prove(l *runLog, signed []byte) (*iapmeshv1.ShipResponse, error) {
	key, err := a.cfg.NodeKey(l.node)
	if err != nil {
		return nil, err
	}
	c, err := audit.OpenCheckpoint(signed, l.node, key)
	if err != nil {
		return nil, err
	}
	if c.Run != l.run || c.Mesh != a.cfg.Mesh {
		return nil, fault.New(fault.Invalid, "ship: the checkpoint belongs to run %s of mesh %s, expected run "+
			"%s of mesh %s", c.Run,
			c.Mesh, l.run, a.cfg.Mesh)
	}

	now := a.cfg.Now()
	records, countersigned, err := l.prove(c, now, func() ([]byte, error) {
		return audit.Countersign(signed, a.cfg.Node, a.cfg.Signer, now)
	})
	if err != nil || countersigned == nil {
		return nil, err
	}
	if err := a.keepDate(l); err != nil {
		return nil, err
	}

	if len(records) > 0 {
		a.inspect(l, records)
		a.changes.note(l.runKey)
		a.notifyStored()
	}
	return &iapmeshv1.ShipResponse{Message: &iapmeshv1.ShipResponse_Ack{Ack: &iapmeshv1.ShipAck{
		Run: l.run.String(), NextSeq: c.Size, Root: c.Root[:], Note: countersigned}}}, nil
}

// inspect counts the records that the sending node is not allowed to write. They are stored anyway, because
// omitting a record would break the proof of later records and block a node over a minor fault. Readers see
// them as audit.KindForged (see recordReader.read).
func (a *Aggregator) inspect(l *runLog, records []pendingFrame) {
	if a.cfg.Writer == nil {
		return
	}
	w := a.cfg.Writer(l.node)
	if w == nil {
		return
	}

	for _, p := range records {
		reason := "it is no record"
		if r, err := audit.Decode(p.raw[audit.FrameHeader:]); err == nil {
			reason = w.Implausible(&r)
		}
		if reason == "" {
			continue
		}

		a.metrics.forged.Inc()
		l.mu.Lock()
		logged := l.forgeryLogged
		l.forgeryLogged = true
		l.mu.Unlock()
		if !logged {
			a.cfg.Logger.Error(
				"a node sent audit records that it is not authorized to write: treat it as compromised, and revoke "+
					"it",
				"peer", l.node, "run", l.run.String(), "reason", reason)
		}
	}
}
