package adminsession

import (
	"cmp"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/token/claimrule"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Job holds the limits that a token rule puts on a Service's session. The zero value has no limits.
type Job struct {
	// Closed explains why the session lacks its Service's writing roles. It is nil if the session has them.
	Closed error
	// Unreviewed is set if any pull request may have started the job. The job must not read the audit log, or
	// learn about users and their sessions.
	Unreviewed bool
}

// JobOf returns the limits of a session. They follow from the current configuration, so they also apply to
// a session that an older release has admitted.
func JobOf(config *resource.Configuration, s *iapmeshv1.AdminSession) (job Job) {
	service := serviceOf(config, s)
	if service == nil || config.Accepts(service.Ref(), diag.FindingAnyBranch) {
		return Job{}
	}
	rule, found := ruleOf(config, service, s)
	if !found {
		return Job{} // Check refuses the session
	}

	jobs := rule.Jobs()
	if jobs.Scope == claimrule.AnyBranch && config.HasWritingRole(service) {
		job.Closed = fault.WithCode(fault.New(fault.Denied, "%s cannot change the mesh, because any branch or "+
			"pull request satisfies its token rule: an owner must limit the rule to a protected branch, with "+
			"claims such as {%s}", service.Ref(), jobs.Pin), diag.ErrorRoleRequired)
	}

	// A rule with a ref pattern or an environment keeps a stored role whole. Operators and owners manage users.
	who := identity.Service(service.Name, service.Groups)
	managesUsers := job.Closed == nil && ConsoleRole(config, &who).Includes(keyring.Operator)
	job.Unreviewed = jobs.PullRequests && !managesUsers
	return job
}

// RefuseUnreviewed returns the error for a call that an Unreviewed job may not make.
func RefuseUnreviewed(name, action string) error {
	return fault.WithCode(fault.New(fault.Denied, "%q can reveal users or their requests, and any branch or "+
		"pull request can sign in as %s: use a token rule for a protected branch or a schedule", action, name),
		diag.ErrorRoleRequired)
}

// narrowestFirst sorts token rules in place, so that a token that matches several rules gets the session with
// the fewest limits.
func narrowestFirst(rules []resource.PlatformToken) []resource.PlatformToken {
	slices.SortStableFunc(rules, func(a, b resource.PlatformToken) int {
		x, y := a.Jobs(), b.Jobs()
		switch {
		case x.Scope != y.Scope || x.PullRequests == y.PullRequests:
			return cmp.Compare(x.Scope, y.Scope)
		case x.PullRequests:
			return 1
		}
		return -1
	})
	return rules
}
