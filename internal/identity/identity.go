// Package identity describes a caller: the subject, email address and groups, and how and when the caller
// authenticated. It holds an identity provider's claims after verification, and does no verification itself.
// It also lists the headers that convey a caller's identity to applications.
package identity

import (
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// ServiceProvider takes the place of the identity provider name in the subjects and groups of services, as in
// "service/ci-shop". No identity provider may have this name.
const ServiceProvider = "service"

// TemporaryProvider takes the place of the identity provider name in temporary group names, which start with
// TemporaryPrefix. A mesh with temporary groups cannot have an identity provider with this name.
const (
	TemporaryProvider = "temporary"
	TemporaryPrefix   = TemporaryProvider + "/"
)

// Identity is a verified user or service. Subject and Groups are prefixed with the provider's name, as in
// "okta/00u1" and "okta/finance", so that two providers can never assert the same user or group.
type Identity struct {
	Subject  string    // <idp>/<subject>; never an email address
	Email    string    // may be empty; never used as a key
	Name     string    // display name
	Groups   []string  // <idp>/<group>, sorted; see GroupsUnknown and GroupsAmong
	AuthTime time.Time // when the user last authenticated
	AMR      []string  // authentication methods (RFC 8176)
	ACR      []string  // authentication context classes signed by the provider; usually one
	Device   *Device   // the managed device used to sign in, or nil if none was presented

	// UnverifiedEmail is an address that the provider has not verified. If it is set, Email is empty. It never
	// grants access, and is not passed to applications.
	UnverifiedEmail string

	// Claims holds the identity provider's claims that routes use to derive personal accounts, keyed by claim
	// name.
	Claims map[string]string

	// GroupsUnknown indicates that the user's groups could not be determined. In that case Groups is empty and
	// meaningless, and every policy that checks groups denies the user.
	GroupsUnknown bool
	// GroupsCause is the reason that groups are missing, such as GroupsTooMany. It is only used in messages.
	GroupsCause string
	// GroupsAmong is set if the user has too many groups for a session, so that Groups holds only the groups
	// that policies refer to. It encodes which names were searched for, and the format in which names can be
	// compared (see policy.Set.GroupsAmong). If it is empty, Groups is complete.
	GroupsAmong string

	// Temporary lists the temporary groups that the user currently belongs to. A node fills it in from its view
	// for each decision. It never comes from a token or an identity provider.
	Temporary []string
}

// AsMember returns a copy of i with the temporary groups moved from Groups to Temporary. It is for
// hypothetical users that an administrator describes with a list of groups, and must never be used for a real
// caller.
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

// ProviderOf returns the identity provider of a user who is in these groups. groups must not be empty.
func ProviderOf(groups []string) string {
	i := slices.IndexFunc(groups, func(g string) bool { return !strings.HasPrefix(g, TemporaryPrefix) })
	provider, _, _ := strings.Cut(groups[max(i, 0)], "/")
	return provider
}

// Service returns the identity of the named service with the given groups.
func Service(name string, groups []string) Identity {
	who := Identity{Subject: ServiceProvider + "/" + name}
	for _, g := range groups {
		who.Groups = append(who.Groups, ServiceProvider+"/"+g)
	}
	slices.Sort(who.Groups)
	return who
}

// Provider returns the identity provider name from the subject.
func (i Identity) Provider() string {
	provider, _, _ := strings.Cut(i.Subject, "/")
	return provider
}

// Validate returns an Invalid error if the identity is malformed or inconsistent.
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

// hasControl reports whether s contains an ASCII control character. Checking bytes is safe, because
// multi-byte UTF-8 sequences contain no ASCII bytes.
func hasControl(s string) bool {
	for i := range len(s) {
		if s[i] < 0x20 || s[i] == 0x7f {
			return true
		}
	}
	return false
}
