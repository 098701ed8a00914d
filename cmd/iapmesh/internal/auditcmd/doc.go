// Package auditcmd has the subcommands of "iapmesh audit", which search and verify the audit log and play
// session recordings. They ask the aggregators directly, and verify with public keys alone.
package auditcmd
