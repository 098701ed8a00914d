//go:build !race

package tier

// Race reports whether the race detector is enabled.
const Race = false
