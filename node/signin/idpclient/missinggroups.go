package idpclient

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// ErrGroupsUnknown means that a sign-in has passed every check, but the user's groups are unknown.
var ErrGroupsUnknown = errors.New("the user's groups are unknown")

func tooManyGroups(err error) error { return identity.WithGroupsCause(identity.GroupsTooMany, err) }

// withStatus marks the error for an HTTP response as permanent, unless its status indicates an outage.
func withStatus(status int, err error) error {
	if status >= http.StatusInternalServerError || status == http.StatusTooManyRequests {
		return err
	}
	return identity.WithGroupsCause(identity.GroupsUnreadable, err)
}

// groupsCause classifies an error that occurred while reading a user's groups. It returns "" for nil.
func groupsCause(err error) string {
	switch cause := identity.GroupsCauseOf(err); {
	case err == nil, cause != "":
		return cause
	case fault.Is(err, fault.Unavailable) && !errors.As(err, new(withheldError)):
		return identity.GroupsUnavailable
	}
	return identity.GroupsUnreadable
}

// setGroupsCause records in a proof why the provider's response has no groups.
func (c *Client) setGroupsCause(p *Provider, found *Proof) {
	if len(found.Who.Groups) > 0 {
		c.sentGroups.Store(p.Name, p.Digest)
		return
	}

	cause := groupsCause(found.NoGroups)
	if (cause == "" || cause == identity.GroupsNotSent) && c.mayNeedGroupsScope(p) {
		cause = identity.GroupsNeedScope
	}
	found.Who.GroupsCause = cause
}

// mayNeedGroupsScope reports whether the provider offers a groups scope that the mesh does not request, and
// has never sent groups to this node without that scope.
func (c *Client) mayNeedGroupsScope(p *Provider) bool {
	digest, _ := c.sentGroups.Load(p.Name)
	return digest != p.Digest && p.doc != nil && slices.Contains(p.doc.Scopes, "groups") &&
		!slices.Contains(p.oauth("", "").Scopes, "groups")
}

// groupsScope adds a notice if the mesh does not request a groups scope that rules or console roles may need.
// The notice is not a finding, because some providers send groups without the scope.
func (d *diagnosis) groupsScope(view *state.View) {
	if !d.mayNeedGroupsScope(d.p) {
		return
	}

	if len(view.Config.Policy.Groups(d.p.Name)) > 0 || resource.AdminEntries(view.Config).HasGroupOf(d.p.Name) {
		d.add(area.NotChecked(about(diag.CheckGroupsScope, "groups from ", d.p.Name),
			"the provider offers a groups scope, which the mesh does not request",
			"if users have no groups, add groups to oidc.scopes"))
	}
}

// OversizedTokenError means that an ID token is valid, but exceeds the size limit.
type OversizedTokenError struct {
	Subject string // the user, from the verified token
	size    int
}

func (e *OversizedTokenError) Error() string {
	return fmt.Sprintf("the ID token has %d bytes and the limit is %d, which usually means that the user is in "+
		"too many groups: filter the groups at the provider", e.size, maxIDToken)
}

// Advice explains the error to the user.
func (*OversizedTokenError) Advice() string {
	_, remedy := identity.DescribeGroupsCause(identity.GroupsTooMany)
	return "Your identity provider sent an ID token that is too large, which usually means that you are in " +
		"too many groups. " + remedy
}

// countOversized counts an oversized token toward the warning about failing sign-ins. One user who keeps
// retrying counts only once.
func (c *Client) countOversized(ctx context.Context, view *state.View, p *Provider, e *OversizedTokenError) {
	if last, _ := c.lastOversized.Swap(p.Name, e.Subject); last != e.Subject {
		c.failed(ctx, view, p.Name, cause{stepUser, certain, e})
	}
}
