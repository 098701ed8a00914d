// Package auditcmd implements the commands that search and verify the audit log and export session
// recordings. They query the aggregators directly, and verification uses only public keys.
package auditcmd
