//go:build !linux && !darwin

package main

// processStart returns "", because the provider is released only for Linux and macOS.
func processStart(int) string { return "" }

// processArguments returns nil, for the same reason.
func processArguments(int) []string { return nil }
