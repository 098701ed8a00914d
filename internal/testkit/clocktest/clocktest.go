// Package clocktest makes the readings of a wall clock that has jumped, for tests. Time.Add cannot: it also
// moves the monotonic part, so that the time seems to have passed.
package clocktest

import (
	"sync/atomic"
	"time"
	"unsafe"
)

// Jump moves only the wall clock of a reading of time.Now, as a time server does, or a machine that sleeps.
// The result must be before the year 2157.
func Jump(t time.Time, d time.Duration) time.Time {
	if d == 0 {
		return t
	}
	// The first two fields of time.Time. The second one is the monotonic part, if there is one.
	type fields struct {
		_         uint64
		monotonic int64
	}
	moved := t.Add(d)
	(*fields)(unsafe.Pointer(&moved)).monotonic -= int64(d)
	if moved.Sub(t) != 0 || moved.Round(0).Sub(t) != d {
		panic("clocktest: the time has no monotonic part, or the layout of time.Time has changed")
	}
	return moved
}

// Clock stands still unless a test moves it.
type Clock struct {
	start       time.Time
	ran, jumped atomic.Int64
}

// New makes a Clock that shows the present time. It does not work under testing/synctest.
func New() *Clock { return &Clock{start: time.Now()} }

// Now reads the clock.
func (c *Clock) Now() time.Time {
	return Jump(c.start.Add(time.Duration(c.ran.Load())), time.Duration(c.jumped.Load()))
}

// Run lets time pass while the machine runs.
func (c *Clock) Run(d time.Duration) { c.ran.Add(int64(d)) }

// Jump moves only the wall clock.
func (c *Clock) Jump(d time.Duration) { c.jumped.Add(int64(d)) }
