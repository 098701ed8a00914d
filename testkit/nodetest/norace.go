//go:build !race

package nodetest

// RaceDetector reports whether the race detector is enabled. See race.go.
const RaceDetector = false
