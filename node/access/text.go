package access

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource/routetext"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// UserName returns a user's display name.
func UserName(u *iapmeshv1.AccessUser) string {
	if strings.HasSuffix(u.Subject, "/?") && u.Email == "" {
		return "A user in " + strings.Join(u.Groups, " and ")
	}
	return cmp.Or(u.Email, u.Subject)
}

// DeviceName returns a device's display name, such as laptops/C02XK1. It returns "" if d is nil.
func DeviceName(d *iapmeshv1.Device) string { return signins.DeviceOf(d).Name() }

// SignInText describes a user's groups and the sign-in from which the mesh knows them.
func SignInText(u *iapmeshv1.AccessUser) string {
	groups := GroupsText(u.Groups)
	if isService(u.Subject) {
		return "This is a service. Its groups: " + groups + "."
	}
	if u.SignedInAt == nil {
		return "Assuming they are in only these groups: " + groups + "."
	}

	switch {
	case u.GroupsUnknown && u.GroupsCause != "":
		reason, _ := identity.DescribeGroupsCause(u.GroupsCause)
		groups = "unknown, because " + reason
	case u.GroupsUnknown:
		groups = "unknown"
	case u.GroupsIncomplete:
		groups += ". They are in additional groups, and the policies have since changed: their next sign-in " +
			"will update this list"
	}

	provider, _, _ := strings.Cut(u.Subject, "/")
	text := fmt.Sprintf("They signed in with %s at %s. Their groups, as reported by %s at %s: %s.", provider,
		phrase.Time(u.SignedInAt.AsTime()), provider, phrase.Time(u.CheckedAt.AsTime()), groups)
	text += StandingText(u)
	if u.Blocked {
		text += " An administrator has blocked them."
	}
	return text
}

// StandingText returns sentences to append to the list of a user's groups. They describe the user's temporary
// groups, the ACR and device of their sign-in, and whether the identity provider has ended the sign-in. Each
// sentence starts with a space.
func StandingText(u *iapmeshv1.AccessUser) (text string) {
	if len(u.Acr) > 0 {
		text += " Their last sign-in has the acr " + strings.Join(u.Acr, " and ") + "."
	}
	if u.Device != nil {
		text += " They last signed in on the device " + DeviceName(u.Device) + "."
	}
	if len(u.TemporaryGroups) > 0 {
		text += " Through an access request, they are currently in " + strings.Join(u.TemporaryGroups, " and ") +
			"."
	}
	return text + endedText(u)
}

func endedText(u *iapmeshv1.AccessUser) string {
	if u.ProviderEndedAt == nil {
		return ""
	}
	provider, _, _ := strings.Cut(u.Subject, "/")
	return fmt.Sprintf(" At %s, %s refused or ended their sign-in, and has not confirmed one since: the "+
		"account may be disabled.", phrase.Time(u.ProviderEndedAt.AsTime()), provider)
}

// MayOpenText summarizes a user's rows in a response, for example "can access 3 of 4 routes".
func MayOpenText(u *iapmeshv1.AccessUser, all []*iapmeshv1.Access) string {
	var routes, now, later int
	withoutSignIn := func(t *iapmeshv1.AccessTerm) bool { return !t.Deny && !t.NeedsSignIn }
	for _, row := range all {
		if row.Subject != u.Subject {
			continue
		}
		routes++
		switch {
		case row.Answer == iapmeshv1.AccessAnswer_ACCESS_ANSWER_NO:
		case u.ProviderEndedAt == nil || slices.ContainsFunc(row.Terms, withoutSignIn):
			now++
		default:
			later++
		}
	}

	text := fmt.Sprintf("can access %d of %s", now, phrase.Count(routes, "route"))
	if later > 0 {
		provider, _, _ := strings.Cut(u.Subject, "/")
		text += fmt.Sprintf(", and %d more if %s lets them sign in again", later, provider)
	}
	return text
}

// RouteHeadline summarizes who can access a route, for example "1 of 23 known users can access admin. 19 can
// activate temporary access immediately, without approval".
func RouteHeadline(route string, resp *iapmeshv1.ListAccessResponse) string {
	text := fmt.Sprintf("%d of %s can access %s", resp.Allowed, phrase.Count(resp.Counted, "known user"), route)
	if n := resp.OnRequest.GetWithoutApproval(); n > 0 {
		text += fmt.Sprintf(". %d can activate temporary access immediately, without approval", n)
	}
	if n := resp.OnRequest.GetWithApproval(); n > 0 {
		text += fmt.Sprintf(". %d can request temporary access", n)
	}
	return text
}

// ApprovalText describes who must approve a request for a temporary group.
func ApprovalText(g *iapmeshv1.AccessGroup) string {
	if g.Approvals == 0 {
		return "nobody: the user takes it"
	}
	return fmt.Sprintf("%d of %s", g.Approvals, strings.Join(g.Approvers, ", "))
}

// GroupsText formats a list of groups. It expands a record's trailing count of omitted groups, as in
// "okta/eng, and 3 others".
func GroupsText(groups []string) string {
	i := len(groups) - 1
	if i < 0 {
		return "none"
	}
	others, counted := strings.CutPrefix(groups[i], "…+")
	switch {
	case !counted:
		return strings.Join(groups, ", ")
	case i == 0:
		return others + " that no policy names"
	}
	return strings.Join(groups[:i], ", ") + ", and " + others + " others"
}

// Why describes the policies that let a user access a route, and their conditions.
func Why(a *iapmeshv1.Access) string { return joinTerms(a, "; ", ", ") }

// WhyLines is like [Why], but puts each rule on its own line.
func WhyLines(a *iapmeshv1.Access) string { return joinTerms(a, "\n", "\n") }

func joinTerms(a *iapmeshv1.Access, separator, denySeparator string) string {
	if a.Reason != "" {
		return a.Reason
	}

	var allowed, denied, required []string
	for _, term := range a.Terms {
		when := strings.Join(term.When, " and ")
		switch {
		case term.Deny && routetext.Requirement(term.When) != "":
			required = append(required, routetext.Requirement(term.When))
		case term.Deny:
			denied = append(denied, cmp.Or(when, term.Who))
		case when != "":
			allowed = append(allowed, term.Who+", but only "+when)
		default:
			allowed = append(allowed, term.Who)
		}
	}

	text := strings.Join(allowed, separator+"or ")
	if len(denied) > 0 {
		text += separator + "never " + strings.Join(denied, denySeparator+"nor ")
	}
	if len(required) > 0 {
		text += separator + strings.Join(required, separator)
	}
	if !a.Now {
		text += " (not now)"
	}
	return text
}

// short truncates a string supplied by a user or a node.
func short(text string) string { return phrase.Clip(text, 400) }
