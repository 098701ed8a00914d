package devicecrl

import (
	"bytes"
	"cmp"
	"fmt"
	"math/big"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxMerged limits a record that includes a delta CRL, so that it fits into one commit.
const maxMerged = 896 << 10

// version identifies one CRL of a CA. Complete and delta CRLs share one sequence of numbers.
type version struct {
	date   time.Time
	number *big.Int
}

func versionOf(l *iapmeshv1.DeviceCRL) version {
	return version{state.Time(l.GetThisUpdate()), new(big.Int).SetBytes(l.GetNumber())}
}

func deltaVersionOf(l *iapmeshv1.DeviceCRL) version {
	return version{state.Time(l.GetDeltaThisUpdate()), new(big.Int).SetBytes(l.GetDeltaNumber())}
}

// compare returns a negative number if v is older than other. It compares dates before numbers, because a CA
// that is restored from a backup repeats its numbers.
func (v version) compare(other version) int {
	return cmp.Or(v.date.Compare(other.date), v.number.Cmp(other.number))
}

// supersedes reports whether a complete CRL is certain to include the changes of a delta CRL.
func (v version) supersedes(delta version) bool {
	return v.number.Cmp(delta.number) > 0 && !v.date.Before(delta.date)
}

// compareAge compares two CRLs by age. It returns a negative number if a is older.
func compareAge(a, b *iapmeshv1.DeviceCRL) int {
	order := versionOf(a).compare(versionOf(b))
	if order != 0 || a.DeltaThisUpdate != nil || b.DeltaThisUpdate != nil {
		return order
	}
	return cmp.Compare(len(a.Serials), len(b.Serials))
}

func newest(lists []List) List {
	return slices.MaxFunc(lists, func(a, b List) int { return compareAge(a.Record, b.Record) })
}

// withBase returns a new record for a complete CRL that is not older than the stored record, which may be
// nil. The changes of earlier delta CRLs are kept until a complete CRL supersedes them.
func withBase(stored, base *iapmeshv1.DeviceCRL) *iapmeshv1.DeviceCRL {
	next := &iapmeshv1.DeviceCRL{Ca: base.Ca, Number: base.Number, ThisUpdate: base.ThisUpdate,
		NextUpdate: base.NextUpdate, Serials: base.Serials}
	if stored.GetDeltaThisUpdate() == nil || versionOf(base).supersedes(deltaVersionOf(stored)) {
		return next
	}

	next.DeltaNumber, next.DeltaThisUpdate = stored.DeltaNumber, stored.DeltaThisUpdate
	next.Serials = stored.Serials
	if compareAge(base, stored) != 0 {
		next.Serials = union(stored.Serials, base.Serials)
	}
	return next
}

// applyDelta merges a delta CRL into next, the result of withBase for base (RFC 5280, section 5.2.4). A delta
// CRL that has expired or needs a newer base still revokes certificates, but releases none. The error
// explains why next may lack revocations.
func applyDelta(next, base *iapmeshv1.DeviceCRL, delta List, now time.Time) (gap error) {
	v := versionOf(delta.Record)
	switch expiry := state.Time(delta.Record.NextUpdate); {
	case v.compare(deltaVersionOf(next)) < 0:
		return fmt.Errorf("the delta CRL of %s is older than the delta CRL that the mesh has",
			phrase.Time(v.date))
	case !now.Before(expiry):
		gap = fmt.Errorf("the delta CRL expired at %s", phrase.Time(expiry))
	case delta.BaseNumber.Cmp(versionOf(base).number) > 0:
		gap = fmt.Errorf("the delta CRL requires base CRL number %.50s or later, but the mesh has number %s",
			delta.BaseNumber.String(), versionOf(base).number)
	}
	if versionOf(base).supersedes(v) {
		return gap
	}

	kept := next.Serials
	if gap == nil {
		kept = without(base.Serials, delta.Removed)
	}
	serials := union(kept, delta.Record.Serials)
	if proto.Size(&iapmeshv1.DeviceCRL{Serials: serials}) > maxMerged {
		return fmt.Errorf("with the delta CRL, the serial numbers would exceed %d KiB", maxMerged>>10)
	}

	next.Serials, next.DeltaNumber, next.DeltaThisUpdate = serials, delta.Record.Number, delta.Record.ThisUpdate
	return gap
}

// union returns the distinct serial numbers of the lists, sorted.
func union(lists ...[][]byte) [][]byte {
	serials := slices.Concat(lists...)
	slices.SortFunc(serials, bytes.Compare)
	return slices.CompactFunc(serials, bytes.Equal)
}

// without returns the serial numbers that are not in removed, which must be sorted.
func without(serials, removed [][]byte) [][]byte {
	return slices.DeleteFunc(slices.Clone(serials), func(serial []byte) bool {
		_, found := slices.BinarySearchFunc(removed, serial, bytes.Compare)
		return found
	})
}
