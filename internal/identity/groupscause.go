package identity

import "errors"

// The values of Identity.GroupsCause. They are stored in sessions, sign-in records and the audit log.
const (
	GroupsNotSent     = "not_sent"    // many providers omit the claim for a user who is in no group
	GroupsNeedScope   = "scope"       // not sent, and the provider offers a groups scope that was not requested
	GroupsTooMany     = "too_many"    // too many for the provider's token or API, or for a session
	GroupsUnavailable = "unavailable" // an outage, and the only cause that a retry can fix
	GroupsUnreadable  = "unreadable"  // the claim is malformed, or the provider refused the lookup
	GroupsMisnamed    = "misnamed"    // a policy names a group in a form that cannot be compared
)

// DescribeGroupsCause returns a clause that explains a cause, and a sentence with the remedy. Both are safe
// to show to the user. The cause is empty if an older node handled the sign-in.
func DescribeGroupsCause(cause string) (reason, remedy string) {
	switch cause {
	case GroupsNotSent:
		return "the identity provider sent none",
			"Either the account is in no group, or an administrator must configure the provider to send groups."
	case GroupsNeedScope:
		return "the identity provider sent none, and its groups scope is not requested",
			"Unless the account is in no group, an administrator must add groups to oidc.scopes."
	case GroupsTooMany:
		return "the account is in too many groups",
			"An administrator must reduce the number of groups that the identity provider sends."
	case GroupsUnavailable:
		return "the identity provider's group lookup was unavailable",
			"Sign out and sign in again in a few minutes."
	case GroupsUnreadable:
		return "the identity provider refused to list them, or used an unsupported format",
			"An administrator can find the details in the node's log."
	case GroupsMisnamed:
		return "a policy refers to a group without its object ID or tenant ID",
			"An administrator must correct the policy."
	}
	return "they could not be read from the identity provider",
		"An administrator can find the cause in the audit record of the sign-in."
}

// ExplainMissingGroups tells a user why their groups are unknown, and what can be done about it.
func ExplainMissingGroups(cause string) string {
	reason, remedy := DescribeGroupsCause(cause)
	return "Your groups are unknown because " + reason + ". " + remedy
}

type groupsError struct {
	error
	cause string
}

func (e groupsError) Unwrap() error { return e.error }

// WithGroupsCause attaches a cause to an error that occurred while reading a user's groups.
func WithGroupsCause(cause string, err error) error { return groupsError{err, cause} }

// GroupsCauseOf returns the cause that WithGroupsCause attached to err, or "".
func GroupsCauseOf(err error) string {
	e, _ := errors.AsType[groupsError](err)
	return e.cause
}
