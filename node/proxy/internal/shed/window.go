package shed

const (
	windowShare   = 8 // optional windows may use 1/windowShare of the memory
	pressureShare = 2 // no window is granted once 1/pressureShare of the memory is in use
)

// ReserveWindow reserves memory for enlarging a flow-control window by the given number of bytes. If it
// returns false, the caller must use its small window. Otherwise the caller must call ReleaseWindow once.
//
// These optional windows have their own share of the memory, so they never cause a request to be shed.
func (l *Limiter) ReserveWindow(bytes int64) bool {
	used := max(l.total.Load(), l.liveMemory())
	room := min(l.cfg.Memory/windowShare, l.cfg.Memory/pressureShare-used)

	for windows := l.windows.Load(); windows+bytes <= room; windows = l.windows.Load() {
		if l.windows.CompareAndSwap(windows, windows+bytes) {
			return true
		}
	}
	return false
}

// ReleaseWindow releases memory reserved by ReserveWindow.
func (l *Limiter) ReleaseWindow(bytes int64) { l.windows.Add(-bytes) }
