package collect

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/verify"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
)

// Segments are never rewritten, because readers and exports remember offsets. A repair stores the segment's
// records in copy lanes, verifying them like any other copy, and then removes the segment from its lane.

const (
	// askTimeout is how long the Scrubber waits for another aggregator. Records received by then are kept.
	askTimeout = 30 * time.Second
	// salvageBytes is the batch size for storing salvaged records.
	salvageBytes = 4 << 20
)

// repair is one attempt to repair a segment.
type repair struct {
	*Scrubber
	damage
	x *examination // nil if the segment no longer exists
}

var (
	errNoCopy   = errors.New("no other aggregator has a copy")
	errNoCopies = errors.New("there is no copy, because the audit-store feature is not enabled")
)

// repair replaces a damaged segment, or leaves it unchanged if its loss has been accepted. If it can do
// neither, it returns the reason.
func (s *Scrubber) repair(ctx context.Context, d damage) error {
	a, path := s.a, d.path(s.a.cfg.Dir)
	if err := a.bucket.waitLoaded(); err != nil {
		return err
	}

	x, err := a.examine(ctx, d.lane(), path)
	if err != nil {
		return err
	}
	if x == nil {
		d.Bad, d.Readable = union(d.Bad, ranges{d.Records}), false
	}

	r, copies := &repair{s, d, x}, a.converts.Load()
	// Copy lanes need the audit-store feature. A mesh that was created before release 0.3 can lack it
	// until a leader of this release enables it.
	obstacle := errNoCopies
	if copies {
		obstacle = cmp.Or(r.fetch(ctx), errNoCopy)
	}

	lost, err := r.elsewhereLacks(d.Bad)
	if err != nil {
		return err
	}
	open, err := s.unaccepted(ctx, inventory{d.run(): lost}.without(nil))
	switch {
	case err != nil:
		return err
	case x == nil && !copies: // some of the segment's records may have been sent to another aggregator
		return r.replace(ctx, lost)
	case len(open) > 0 && d.State == damageOpen:
		return obstacle
	case len(open) > 0: // The loss had been accepted, but a restore has undone the acceptance.
		return r.setState(damageOpen)
	case d.Readable && (!copies || len(lost) > 0 && slices.Equal(lost, d.Bad)):
		return r.setState(damageAccepted)
	}

	if err := r.salvage(ctx, lost); err != nil {
		return err
	}
	return r.replace(ctx, lost)
}

// setState changes the state of the damage entry. An empty state removes the entry from the list.
func (r *repair) setState(state damageState) error {
	r.a.upkeep.Lock()
	defer r.a.upkeep.Unlock()
	return r.setStateLocked(state)
}

// setStateLocked is like setState, but the caller must hold upkeep.
func (r *repair) setStateLocked(state damageState) error {
	if r.State == state || r.a.isClosed() {
		return nil
	}
	r.State = state
	return r.a.archive.damage.put(r.damage)
}

// elsewhereLacks returns the wanted records that are in no other segment and that retention has not deleted.
func (r *repair) elsewhereLacks(wanted ranges) (ranges, error) {
	h, err := r.a.holdingWithout(r.run(), r.path(r.a.cfg.Dir))
	return wanted.without(h.accounted()), err
}

// fetch requests the segment's lost records from each peer in turn, until all are recovered.
func (r *repair) fetch(ctx context.Context) (failure error) {
	for _, peer := range r.copier.cfg.Peers() {
		wanted, err := r.elsewhereLacks(r.Bad)
		if err != nil || len(wanted) == 0 {
			return err
		}
		var answer []byte
		err = r.ask(ctx, peer, r.run(), wanted, func(frames []byte) {
			if int64(len(answer)) < r.a.cfg.SegmentBytes {
				answer = append(answer, frames...)
			}
		})
		if err = errors.Join(err, r.combine(ctx, answer)); err != nil {
			failure = fmt.Errorf("aggregator %s did not provide a copy: %w", peer, err)
		}
	}
	return failure
}

// ask fetches the wanted records from a peer and stores those that can be verified. If onReceive is not
// nil, it receives all frames of the response.
func (s *Scrubber) ask(
	ctx context.Context, peer string, run runKey, wanted ranges, onReceive func([]byte),
) error {
	client, release, err := s.copier.cfg.Connect(peer)
	if err != nil {
		return err
	}
	defer release()
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	return (&copyPeer{Copier: s.copier, name: peer, onReceive: onReceive}).fetch(ctx, client, run, wanted)
}

// combine recovers parts that are corrupt both here and in a peer's response, but in different records, by
// merging the intact frames of both.
func (r *repair) combine(ctx context.Context, answer []byte) error {
	wanted, err := r.elsewhereLacks(r.Bad)
	if err != nil || len(wanted) == 0 || len(answer) == 0 || r.x == nil {
		return err
	}

	var frames []audit.Frame
	add := func(f audit.Frame) error {
		if f.Run == r.damage.Run && wanted.overlap(max(f.Seq, 1)-1, f.Seq+1) {
			f.Body = bytes.Clone(f.Body)
			frames = append(frames, f)
		}
		return nil
	}

	for f, n, _ := audit.DecodeFrame(answer); n > 0; f, n, _ = audit.DecodeFrame(answer) {
		_ = add(f) // cannot fail
		answer = answer[n:]
	}
	if _, err := r.x.read(ctx, add); err != nil {
		return err
	}

	slices.SortStableFunc(frames, verify.CompareFrames)
	frames = slices.CompactFunc(frames, func(x, y audit.Frame) bool { return verify.CompareFrames(x, y) == 0 })
	to, err := r.receiver(wanted)
	if err != nil {
		return err
	}

	p := prover{keep: true}
	var parts []part
	for _, f := range frames {
		if done := p.add(f); done != nil && to.verify(done) == nil {
			parts = append(parts, *done)
		}
	}
	return to.store(parts)
}

// receiver returns a receiver that verifies and stores parts as if the damaged segment did not exist.
func (r *repair) receiver(wanted ranges) (*receiver, error) {
	key, err := r.a.cfg.NodeKey(r.Node)
	return &receiver{Copier: r.copier, run: r.run(), key: key, wanted: wanted,
		replaces: r.path(r.a.cfg.Dir)}, err
}

// salvage copies the segment's intact parts to a copy lane. It returns nil only after checking that other
// segments hold all of the segment's records, except the lost ones.
func (r *repair) salvage(ctx context.Context, lost ranges) error {
	whole := union(ranges{r.Records}).without(lost)
	wanted, err := r.elsewhereLacks(whole)
	if err == nil && len(wanted) > 0 && r.x != nil {
		err = r.copyParts(ctx, wanted)
	}
	if err != nil {
		return fmt.Errorf("copy its intact records: %w", err)
	}

	others, err := r.a.stretchesOf(r.run())
	if err != nil {
		return err
	}
	for _, st := range others {
		if st.path != r.path(r.a.cfg.Dir) && whole.overlap(st.first, st.next) {
			if _, err := r.a.checkSegment(ctx, st.lane.runKey, st.path); err != nil {
				return fmt.Errorf("check its copy: %w", err)
			}
		}
	}

	if wanted, err = r.elsewhereLacks(whole); err == nil && len(wanted) > 0 {
		err = errors.New("its copy is not complete yet")
	}
	return err
}

func (r *repair) copyParts(ctx context.Context, wanted ranges) error {
	to, err := r.receiver(wanted)
	if err != nil {
		return err
	}

	var parts []part
	size := 0
	_, err = r.x.judge(ctx, func(p *part) error {
		if !wanted.overlap(p.from.Size(), p.to.Size()) {
			return nil
		}
		if err := to.verify(p); err != nil {
			return err
		}
		parts, size = append(parts, *p), size+len(p.records)
		if size < salvageBytes {
			return nil
		}
		full := parts
		parts, size = nil, 0
		return to.store(full)
	})
	return errors.Join(err, to.store(parts))
}

// replace removes the segment from its lane. The file is kept if it is evidence of tampering, or if some of
// its records are lost. An object stays in the bucket until retention deletes it, because other aggregators
// rely on it.
func (r *repair) replace(ctx context.Context, lost ranges) error {
	a, path := r.a, r.path(r.a.cfg.Dir)
	a.upkeep.Lock()
	defer a.upkeep.Unlock()
	x, err := a.examine(ctx, r.lane(), path)
	switch {
	case err != nil:
		return err
	case x != nil && x.after.path == "" && x.writable():
		return errors.New("cannot start a new file after it")
	case x != nil:
		r.Name, r.Remote = x.name, x.remote
	}

	state := damageReplaced
	if !r.Remote && (r.Lane != firstHand || isMarkerPath(path)) {
		state = "" // Remove the damage entry, because neither exports nor bucket listings need it.
	}

	// Update the damage list first, so that no export skips the segment's records.
	if err := r.setStateLocked(state); err != nil {
		return errors.Join(err, r.setStateLocked(damageOpen))
	}
	if x != nil {
		if err := r.remove(x, len(lost) > 0); err != nil {
			return errors.Join(err, r.setStateLocked(damageOpen))
		}
	}

	a.changes.note(r.run())
	a.notifyStored()
	if len(lost) == 0 && x != nil {
		a.metrics.repaired.Inc()
		a.cfg.Logger.Info("repaired a damaged audit log file; its records are now stored in other files",
			"file", r.Name)
	}
	return nil
}

func (r *repair) remove(x *examination, keep bool) error {
	a := r.a
	a.archive.noteDropped(x.path, droppedCopy{at: a.cfg.Now()})
	if !x.remote {
		err := r.removeFile(filepath.Join(a.cfg.Dir, filepath.FromSlash(x.name)), keep)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	if p := x.packed(); p != nil {
		a.archive.remove(p)
		if a.bucket != nil {
			delete(a.bucket.local, p.Name)
		}
	}
	return a.unlist(r.lane(), x.path)
}

func (r *repair) removeFile(file string, keep bool) error {
	if !keep && !r.Changed {
		return os.Remove(file)
	}
	kept, err := keptPath(r.a.cfg.Dir, file)
	if err != nil {
		return err
	}
	if r.Changed {
		kept += changedSuffix
	}
	if err := os.Rename(file, kept); err != nil {
		return err
	}
	return atomicfile.SyncDir(filepath.Dir(kept))
}
