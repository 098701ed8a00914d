package offline

import "time"

// maxFailover is the longest time that the control plane needs to replace a leader (docs/availability.md).
const maxFailover = time.Minute

// MayBeFailover reports whether a proxy that has had no leader for this long should expect one soon.
// Otherwise the mesh has lost quorum or the proxy is cut off, and clients gain nothing by waiting.
func MayBeFailover(silence time.Duration, known bool) bool { return known && silence < maxFailover }
