// Package cli holds what the commands of iapmesh share: the global flags, calls to the mesh, tables and JSON
// output, errors with advice, and waiting for a rollout. It defines no command.
//
// A command takes a [Context], calls the mesh with [Unary] or [Change], and shows the result with
// [Context.Print]. It returns errors instead of printing them; [Context.Report] turns them into a message and
// an exit status. Text from other parties never controls the terminal, and a provisioning key never appears
// on standard error.
//
// Each group of commands has a package beside this one. Groups do not import each other, so code that two
// groups need belongs here.
package cli
