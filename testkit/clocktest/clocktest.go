// Package clocktest simulates wall clock jumps in tests. Time.Add cannot do this, because it also moves the
// monotonic reading, so the time appears to have elapsed.
package clocktest

import (
	"sync/atomic"
	"time"
	"unsafe"
)

// Jump moves only the wall clock reading of a time.Now result, as an NTP step or a system suspend would. The
// result must be before the year 2157.
func Jump(t time.Time, d time.Duration) time.Time {
	if d == 0 {
		return t
	}

	// fields mirrors the first two fields of time.Time. The second holds the monotonic reading, if there is
	// one.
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

// Clock is a fake clock that only advances when a test moves it.
type Clock struct {
	start       time.Time
	ran, jumped atomic.Int64
}

// New returns a Clock set to the current time. It does not work under testing/synctest.
func New() *Clock { return &Clock{start: time.Now()} }

// Now returns the clock's current time.
func (c *Clock) Now() time.Time {
	return Jump(c.start.Add(time.Duration(c.ran.Load())), time.Duration(c.jumped.Load()))
}

// Run advances both the wall clock and the monotonic clock by d.
func (c *Clock) Run(d time.Duration) { c.ran.Add(int64(d)) }

// Jump moves only the wall clock.
func (c *Clock) Jump(d time.Duration) { c.jumped.Add(int64(d)) }
