package shed

const (
	windowShare   = 8 // optional windows may take the memory divided by this
	pressureShare = 2 // none is granted once the memory divided by this is in use
)

// ReserveWindow reserves memory for enlarging a flow-control window by so many bytes. If it returns false,
// the caller must use its small window. Otherwise it must call ReleaseWindow once.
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

// ReleaseWindow gives back what ReserveWindow has reserved.
func (l *Limiter) ReleaseWindow(bytes int64) { l.windows.Add(-bytes) }
