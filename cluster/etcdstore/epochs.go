package etcdstore

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// firstEpoch is the epoch of a mesh that was never restored or recovered.
const firstEpoch = 1

// maxEpochs limits the number of epochs stored in the epoch key.
const maxEpochs = 1000

// epochs maps etcd indexes to epochs. An index belongs to the latest epoch that started at or before it. The
// epoch key stores "epoch@index" for each past epoch, followed by the number of the current epoch, which
// starts at the key's own mod revision:
//
//	1@7 2@4711 3
//
// The form "2@4711-5000" means that epoch 2 ended because etcd was rolled back, and that only its commits up
// to index 5000 survived.
type epochs struct {
	past    []epoch        // past epochs, oldest first
	current store.Revision // the revision at which the current epoch started
}

type epoch struct {
	store.Revision        // the revision at which the epoch started
	end            uint64 // the last index that survived a rollback; 0 if nothing was lost
}

// lacks reports whether r is a commit from a past epoch that was lost in a rollback. An entire epoch is lost
// if etcd was rolled back to a point before the epoch started.
func (e *epochs) lacks(r store.Revision) bool {
	if r.Epoch >= e.current.Epoch {
		return false
	}
	for _, p := range slices.Backward(e.past) {
		if p.Epoch <= r.Epoch {
			return p.end != 0 && (p.Epoch < r.Epoch || r.Index > p.end)
		}
	}
	return false
}

func parseEpochs(value []byte, modRevision int64) (*epochs, error) {
	fields := strings.Split(string(value), " ")
	if len(fields) > maxEpochs || modRevision <= 0 {
		return nil, fault.New(fault.Invalid, "the epoch key has %d epochs at mod revision %d", len(fields),
			modRevision)
	}

	e := &epochs{}
	last := store.Revision{}
	for i, field := range fields {
		number, at, past := strings.Cut(field, "@")
		r, err := strconv.ParseUint(number, 10, 64)
		index, end := uint64(modRevision), uint64(0)
		if err == nil && past {
			began, last, cut := strings.Cut(at, "-")
			if index, err = strconv.ParseUint(began, 10, 64); err == nil && cut {
				end, err = strconv.ParseUint(last, 10, 64)
			}
		}

		// Epoch numbers must increase. Indexes need not, because etcd may have been restored from a backup.
		if err != nil || past != (i < len(fields)-1) || r <= last.Epoch {
			return nil, fault.New(fault.Invalid, "epoch key: cannot decode %.80q", value)
		}
		last = store.Revision{Epoch: r, Index: index}
		if past {
			e.past = append(e.past, epoch{last, end})
		}
	}
	e.current = last
	return e, nil
}

// next returns the epoch key value that starts the epoch with the given number. end is the last surviving
// index of the current epoch, or 0 if no commits were lost.
func (e *epochs) next(number, end uint64) string {
	var b strings.Builder
	for _, p := range append(e.past[:len(e.past):len(e.past)], epoch{e.current, end}) {
		fmt.Fprintf(&b, "%d@%d", p.Epoch, p.Index)
		if p.end != 0 {
			fmt.Fprintf(&b, "-%d", p.end)
		}
		b.WriteByte(' ')
	}
	return b.String() + strconv.FormatUint(number, 10)
}

// revision converts an etcd mod revision to a store revision by finding the epoch that it belongs to.
func (e *epochs) revision(modRevision int64) store.Revision {
	r := store.Revision{Epoch: e.current.Epoch, Index: uint64(modRevision)}
	if r.Index >= e.current.Index {
		return r
	}
	for i := len(e.past) - 1; i >= 0; i-- {
		r.Epoch = e.past[i].Epoch
		if r.Index >= e.past[i].Index {
			break
		}
	}
	return r
}
