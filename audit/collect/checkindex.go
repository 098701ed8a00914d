package collect

import (
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// IndexCheck holds the progress and results of CheckIndex.
type IndexCheck struct {
	Packs, Checked int
	Wrong          []string // names of the packs whose index did not match their records
}

// CheckIndex rebuilds the index of each pack and compares it with the index that searches use. This detects
// an index that hides a record, even if its checksums are valid. A wrong index is discarded, and Run replaces
// it. The in-memory indexes of open segments are not checked. If progress is not nil, it is called after each
// pack.
func (a *Aggregator) CheckIndex(ctx context.Context, progress func(IndexCheck)) (IndexCheck, error) {
	a.bucket.forgetCached()
	var check IndexCheck
	done := map[*packed]bool{}
	for _, parts := range a.usedParts() {
		check.Packs += len(parts)
	}

	// Index files may be merged during the check, so loop until no file has an unchecked pack that existed at
	// the start.
	wanted := map[*packed]bool{}
	for _, p := range a.archive.allPacks() {
		wanted[p] = true
	}

	for {
		file, parts := a.uncheckedFile(func(p *packed) bool { return wanted[p] && !done[p] })
		if file == nil {
			return check, nil
		}
		digests, lost := a.digests(ctx, file)
		if lost != nil && !lostIndex(lost) {
			return check, fault.New(fault.Unavailable, "check the index of the audit log: %w", lost)
		}

		before := len(check.Wrong)
		for _, part := range slices.Sorted(maps.Keys(parts)) {
			p, right := parts[part], false
			if lost == nil {
				x := newIndexer(a.recordReader(p.node), p.run)
				built, err := x.catchUp(ctx, segment{a.archive.pathOf(p), p.size, a.archive}, nil)
				if err != nil {
					return check, fault.New(fault.Unavailable, "check the index of %s: %w", p.Name, err)
				}
				built.Name = p.Name
				// Do not blame the index for an unreadable pack. Verification reports the missing records.
				right = built.unread != nil || built.Part == file.Parts[part] && x.Digest() == digests[part]
			}
			if !right && a.archive.find(a.archive.pathOf(p)) == p { // skip a pack that retention has just deleted
				check.Wrong = append(check.Wrong, p.Name)
			}
			done[p], check.Checked = true, check.Checked+1
			if progress != nil {
				progress(check)
			}
		}

		for _, name := range check.Wrong[before:] {
			a.discardIndexOf(name)
		}
	}
}

// uncheckedFile returns an index file that covers packs for which unchecked is true, together with those
// packs. It returns nil if there is no such file.
func (a *Aggregator) uncheckedFile(unchecked func(*packed) bool) (*indexFile, map[int]*packed) {
	for file, parts := range a.usedParts() {
		maps.DeleteFunc(parts, func(_ int, p *packed) bool { return !unchecked(p) })
		if len(parts) > 0 {
			return file, parts
		}
	}
	return nil, nil
}

// discardIndexOf discards every file that contains an index of the pack, because a wrong index may already
// have been merged into another file.
func (a *Aggregator) discardIndexOf(pack string) {
	a.upkeep.Lock()
	defer a.upkeep.Unlock()
	a.archive.mu.RLock()
	parts := slices.Clone(a.archive.parts[pack])
	a.archive.mu.RUnlock()
	for _, part := range parts {
		a.discardIndex(part.file, errors.New("the index does not match the records in "+pack))
	}
}

// IndexService serves AuditIndexService.
type IndexService struct {
	iapmeshv1.UnimplementedAuditIndexServiceServer
	Aggregator *Aggregator
}

// CheckIndex implements AuditIndexService. It first reads all segments. If any are damaged, it returns a
// Conflict error that names them.
func (s IndexService) CheckIndex(
	_ *iapmeshv1.CheckIndexRequest, stream iapmeshv1.AuditIndexService_CheckIndexServer,
) error {
	if err := s.Aggregator.checkSegments(stream.Context()); err != nil {
		return fault.ToStatus(err)
	}

	sent := 0
	send := func(c IndexCheck) error {
		resp := &iapmeshv1.CheckIndexResponse{Files: uint64(c.Packs), Checked: uint64(c.Checked),
			Wrong: c.Wrong[sent:]}
		sent = len(c.Wrong)
		return stream.Send(resp)
	}

	// Ignore send errors, because a failed send cancels the stream's context.
	check, err := s.Aggregator.CheckIndex(stream.Context(), func(c IndexCheck) { _ = send(c) })
	if err == nil {
		err = send(check)
	}
	return fault.ToStatus(err)
}
