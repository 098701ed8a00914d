// Package compat lists what remains only because release 0.8 uses it. The release after 0.9 deletes this
// package, and everything that it lists.
//
// # Noun-first commands
//
// [Spellings] lists the commands, and cmd/iapmesh/nounfirst.go registers them. Two other places spell
// commands this way. The AWS module's start.sh must not change, but never runs them; see machines.tf. The
// generator in node/state/migrate/testdata does run them, because it also drives older releases.
//
// # Capability flags
//
// Release 0.8 treats a peer that omits one of these flags as an older release, so they are still sent. No
// later release reads them.
//
//   - ReportRequest.TakesPrompts and ReportResponse.TakesBrief
//   - ListAccessResponse.Paged and ListSessionsResponse.Paged
//   - ApplyResponse.TracksOwners
//   - tunnel.TakesNotes
//
// # The client's check of old nodes
//
// Release 0.8 lacks peer.ProtoClient, so cluster/profile/floor.go uses reflection to tell it from a release
// that is too old. The next release refuses every node without that protocol.
//
// # The audit-store feature
//
// A leader of 0.8 does not enable feature.AuditStore by itself, so aggregators and the CLI still check it.
package compat

import "strings"

// Spelling pairs a noun-first command with its verb-first name.
type Spelling struct{ NounFirst, VerbFirst string }

// Spellings lists the noun-first commands that release 0.8 runs, or tells users to run. They are hidden, and
// print no hint. `make check-release` fails for a spelling that the previous release does not use.
func Spellings() []Spelling {
	return []Spelling{
		// The manual and the Terraform modules run these.
		{"admin renew", "renew admin"},
		{"control transfer", "transfer leader"},
		{"key generate", "generate key"},
		{"key issue", "issue key"},
		{"key rotate", "rotate key"},
		{"key schedule", "schedule key"},
		{"node add-role", "grant role"},
		{"node revoke", "revoke node"},
		{"snapshot save", "save snapshot"},

		// Warnings and logs suggest these.
		{"admin recover", "recover admin"},
		{"admin revoke", "revoke admin"},
		{"audit query", "query audit"},
		{"audit verify", "verify audit"},
		{"node quarantine", "quarantine node"},
		{"secret set", "set secret"},
		{"snapshot confirm", "confirm"},
		{"snapshot restore", "restore snapshot"},
		{"store migrate", "migrate store"},
		{"webhook test", "test webhook"},
	}
}

// VerbFirst rewrites noun-first commands in text, such as "iapmesh key rotate edge", to their verb-first
// form. The text is a command path, or the command of a warning, which may come from a leader of 0.8.
func VerbFirst(text string) string {
	text = strings.ReplaceAll(text, ",", " ,") + " " // so that every word ends with a space
	for _, s := range Spellings() {
		text = strings.ReplaceAll(text, "iapmesh "+s.NounFirst+" ", "iapmesh "+s.VerbFirst+" ")
	}
	return strings.ReplaceAll(strings.TrimSuffix(text, " "), " ,", ",")
}
