// Package legacy infers the codes and objects of diagnostics from their messages.
//
// Nodes before release 0.6 send only messages, and the records that they stored never change. This is the
// only package that may match on iapmesh's own messages. Call it wherever a diagnostic enters a process, so
// that all other code can rely on codes and objects. The patterns here describe past releases, so they must
// not be updated when a current message is reworded.
package legacy
