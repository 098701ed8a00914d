// Package policy makes authorization decisions: whether a user or service may send a request to a route.
//
// # Compiling and deciding
//
// A [Source] contains rules in two forms: the short-form allow and deny rules ([Item]) of each [Route], and
// policies written directly in Cedar ([CedarPolicy]). [Compile] validates both and compiles them into one
// immutable [Set], which is safe for concurrent use. When the configuration changes, [Set.Recompile] builds a
// new Set and reuses the rules of unchanged routes.
//
// For each request, fill in a [Request] and call [Set.Decide]. The [Decision] reports whether the request is
// allowed, which policies decided it, and why.
//
// # Inspecting policies
//
// [Set.Explain] evaluates a request clause by clause, for troubleshooting. [Set.Access] describes the
// conditions under which a caller may use a route. [ParseTests] and [Set.RunTests] run policy test files, and
// [Compare] searches for requests whose decision differs after a change.
//
// # Invariants
//
//   - A request is denied unless a policy permits it.
//   - A forbid policy overrides every permit.
//   - Any error in evaluating a forbid policy denies the request.
//   - An incomplete request is refused without being evaluated.
//   - A policy that fails strict validation or a lint check, or exceeds a limit, never becomes part of a Set.
//   - The package does no I/O, keeps no state between decisions and reads no clock. The time is part of the
//     Request.
//
// The caller is responsible for canonicalizing the path, authenticating the user or service, measuring the
// age of the node's view, and recording audit records and metrics.
package policy
