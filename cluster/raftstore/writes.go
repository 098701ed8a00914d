package raftstore

import (
	"sync/atomic"
	"time"
)

// writeMonitor tracks the synced writes of one goroutine, so that Run notices a disk that hangs or fails.
type writeMonitor struct {
	writing   func() (done func())      // see Config.Writing
	busySince atomic.Pointer[time.Time] // start time of the write in progress; nil if idle
	failed    atomic.Pointer[error]
}

// track calls write, recording its start time and any failure, and returns its error.
func (m *writeMonitor) track(write func() error) error {
	now := time.Now()
	m.busySince.Store(&now)
	defer m.writing()()

	err := write()
	m.busySince.Store(nil)
	if err != nil {
		m.failed.CompareAndSwap(nil, &err)
	}
	return err
}

// busy returns how long the current write has been running, or 0 if there is none.
func (m *writeMonitor) busy() time.Duration {
	if since := m.busySince.Load(); since != nil {
		return time.Since(*since)
	}
	return 0
}

// failure returns the error of the first write that failed, or nil.
func (m *writeMonitor) failure() error {
	if err := m.failed.Load(); err != nil {
		return *err
	}
	return nil
}
