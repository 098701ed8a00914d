//go:build !linux && !darwin && !windows

package proclimit

func systemMemory() int64 { return Unlimited }
