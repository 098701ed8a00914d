// Package cli provides what the iapmesh commands share: the global flags, calls to the mesh, table and JSON
// output, errors with advice, and waiting for a rollout. It defines no commands.
//
// A command takes a [Context], calls the mesh with [Unary] or [Change], and shows the result with
// [Context.Print]. It returns errors instead of printing them; [Context.Report] turns them into a message and
// an exit status. Untrusted text can never control the terminal, and a provisioning key never appears on
// standard error.
//
// Each group of commands has its own package next to this one. Groups do not import each other, so code that
// two groups need belongs here.
package cli
