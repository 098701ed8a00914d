package auth

import (
	"errors"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
)

// missingGroupsError means that a user signed in without any groups, although a group could have given them a
// role.
type missingGroupsError struct {
	reason string // for the audit log
	advice string // for the user
}

func (e *missingGroupsError) Error() string { return "no role: " + e.reason }

// noRole returns the error for a user without a role.
func noRole(r *web.Request, who identity.Identity) error {
	switch {
	case len(who.Groups) > 0 || !resource.AdminEntries(r.View.Config).HasGroupOf(who.Provider()):
		return fault.New(fault.Denied, "the user has no console role, by group or by verified email")
	case who.GroupsCause == "": // the provider sent an empty list
		return fault.Wrap(fault.Denied, &missingGroupsError{reason: "the user is in no group",
			advice: "Your identity provider reports that you are in no group."})
	}

	reason, remedy := identity.DescribeGroupsCause(who.GroupsCause)
	return fault.Wrap(fault.Denied, &missingGroupsError{
		reason: "groups are unknown because " + reason + ". " + remedy,
		advice: identity.ExplainMissingGroups(who.GroupsCause)})
}

// tolerateUnknownGroups drops the error for unknown groups, and returns any other error. At the console,
// groups can only grant a role, and the user may have a role by email.
func tolerateUnknownGroups(r *web.Request, who identity.Identity, err error) error {
	if !errors.Is(err, idpclient.ErrGroupsUnknown) {
		return err
	}

	if who.GroupsCause == identity.GroupsUnreadable || who.GroupsCause == identity.GroupsUnavailable {
		r.Logger.WarnContext(r.Context(), "cannot read the groups of a console user", "error", err)
	}
	return nil
}
