// Package robustness_test is a model-based test of a whole mesh. It plays seeded random sequences of joins,
// faults, rotations, restores, sign-ins and revocations, and checks four invariants:
//
//  1. Safety: once a revocation is reported as in force, the credential never works again on a node that the
//     report covered or that joined later, unless an administrator lifts the revocation or confirms its loss
//     in a restore. An account that is disabled at the provider counts as revoked after session.recheck.
//     Under default settings, no proxy serves a blocked user more than 15 seconds after it could have heard
//     of the block, or more than a day after the block in any case. This holds with two cut links, a second
//     identity provider, a restart, days of downtime, and a recovery from lost quorum.
//  2. Liveness: every other valid credential works once the faults have healed, except for sessions that a
//     documented operation ends.
//  3. Audit: the audit log verifies, or reports exactly what was lost.
//  4. Atomicity: an interrupted change settles as zero or one executions, or a warning's command completes it.
//     A change that the client retries happens once and succeeds. A refusal means that nothing changed.
//     Concurrent joins respect use limits, active limits, unique names and single-use tokens.
//
// A failure prints its seed and a shortened sequence, which can be replayed:
//
//	go test ./integration/robustness -run TestRandomSequences -seed 42
//	go test ./integration/robustness -run TestReplay -sequence 'raft 1; rotate-key edge; suspend-key edge'
//
// The seed determines the steps, but not the scheduling of the nodes' goroutines, so a race may need several
// runs. `make robustness` plays new seeds on both engines.
//
// Start with model_test.go, and with the list of operations in sequence_test.go.
package robustness_test
