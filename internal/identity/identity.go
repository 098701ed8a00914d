// Package identity says who a caller is: subject, e-mail, groups, and how and when they proved it. It holds
// what an identity provider asserted, after it was verified; it verifies nothing itself. It also knows the
// headers that tell applications who a caller is.
package identity

import (
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// ServiceProvider stands for the identity provider in the subjects and groups of services: "service/ci-shop".
// No identity provider may have this name.
const ServiceProvider = "service"

// TemporaryProvider stands for the identity provider in the names of temporary groups, which begin with
// TemporaryPrefix. A mesh that has such groups has no identity provider of this name.
const (
	TemporaryProvider = "temporary"
	TemporaryPrefix   = TemporaryProvider + "/"
)

// Identity is a verified user or service. Subject and Groups carry the provider's name before a slash
// ("okta/00u1", "okta/finance"), so that two providers can never speak for the same user or group.
type Identity struct {
	Subject  string    // <idp>/<subject>; never an e-mail
	Email    string    // may be empty; never used as a key
	Name     string    // for people to read
	Groups   []string  // <idp>/<group>, sorted; see the two below
	AuthTime time.Time // when the user last proved who they are
	AMR      []string  // how (RFC 8176)
	ACR      []string  // the classes of that authentication, as the provider has signed them; mostly one
	Device   *Device   // the managed device on which the user has signed in; nil: none was shown

	// UnverifiedEmail is an address for which the provider does not vouch. Email is empty then. It never lets
	// anybody in, and applications do not learn it.
	UnverifiedEmail string

	// Claims has those of the identity provider from which routes take personal accounts, by name.
	Claims map[string]string

	// GroupsUnknown says that it could not be found out which groups the user is in. Groups is empty then and
	// means nothing: every policy that asks for groups refuses the user.
	GroupsUnknown bool
	// GroupsCause says why groups are missing, such as GroupsTooMany. It is only used in messages.
	GroupsCause string
	// GroupsAmong says that Groups is cut down to those that policies name, because the user is in too many for
	// a session. It describes the names that were looked for, and the format in which names can be compared
	// (policy.Set.GroupsAmong). Empty: Groups holds all.
	GroupsAmong string

	// Temporary lists the temporary groups in which the user is at this moment. A node adds them from its view
	// for one decision: no token and no identity provider says this.
	Temporary []string
}

// AsMember moves the temporary groups from Groups to Temporary. It is for somebody whom an administrator
// makes up by a list of groups, and never for a caller.
func (i Identity) AsMember() Identity {
	temporary := func(g string) bool { return strings.HasPrefix(g, TemporaryPrefix) }
	if i.Provider() == TemporaryProvider || !slices.ContainsFunc(i.Groups, temporary) {
		return i
	}
	all := i.Groups
	i.Groups = slices.DeleteFunc(slices.Clone(all), temporary)
	i.Temporary = slices.DeleteFunc(slices.Clone(all), func(g string) bool { return !temporary(g) })
	return i
}

// ProviderOf returns the identity provider of somebody in these groups, of which there must be one.
func ProviderOf(groups []string) string {
	i := slices.IndexFunc(groups, func(g string) bool { return !strings.HasPrefix(g, TemporaryPrefix) })
	provider, _, _ := strings.Cut(groups[max(i, 0)], "/")
	return provider
}

// Service is the identity of a service in these groups.
func Service(name string, groups []string) Identity {
	who := Identity{Subject: ServiceProvider + "/" + name}
	for _, g := range groups {
		who.Groups = append(who.Groups, ServiceProvider+"/"+g)
	}
	slices.Sort(who.Groups)
	return who
}

// Provider is the identity provider's name in the subject.
func (i Identity) Provider() string {
	provider, _, _ := strings.Cut(i.Subject, "/")
	return provider
}

// Validate refuses an identity that later code could misread.
func (i Identity) Validate() error {
	provider, subject, ok := strings.Cut(i.Subject, "/")
	switch {
	case !ok || provider == "" || subject == "":
		return fault.New(fault.Invalid, "subject %.80q: must have the form PROVIDER/SUBJECT", i.Subject)
	case len(i.Subject) > 512:
		return fault.New(fault.Invalid, "subject: it has %d bytes, 512 are allowed", len(i.Subject))
	case hasControl(i.Subject) || hasControl(i.Email) || hasControl(i.UnverifiedEmail) || hasControl(i.Name):
		return fault.New(fault.Invalid, "subject %.80q: contains control characters", i.Subject)
	}
	if i.GroupsUnknown && len(i.Groups) > 0 {
		return fault.New(fault.Invalid, "subject %.80q: its groups are not known", i.Subject)
	}
	for _, g := range i.Groups {
		if !strings.HasPrefix(g, provider+"/") {
			return fault.New(fault.Invalid, "group %.80q: does not belong to provider %s", g, provider)
		}
		if hasControl(g) {
			return fault.New(fault.Invalid, "group %.80q: contains control characters", g)
		}
	}
	if len(i.ACR) > MaxChoices || slices.ContainsFunc(i.ACR, func(c string) bool { return !ValidACR(c) }) {
		return fault.New(fault.Invalid, "subject %.80q: its acr is not valid", i.Subject)
	}
	return i.Device.Validate()
}

// hasControl reports whether s has a control character of ASCII. No byte of another character is one.
func hasControl(s string) bool {
	for i := range len(s) {
		if s[i] < 0x20 || s[i] == 0x7f {
			return true
		}
	}
	return false
}
