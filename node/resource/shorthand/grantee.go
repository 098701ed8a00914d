// Package shorthand parses what administrators type to name people and upstreams, so that setup and the
// console's forms read the same text in the same way.
//
// The package decides only what a text means. It does no I/O, and leaves the validation of names and URLs to
// its callers.
package shorthand

import (
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
)

// Kind is the type of a Grantee. Its value is a noun for use in messages.
type Kind string

// The kinds of grantees.
const (
	Everyone Kind = "everyone" // anyone who can sign in; also the word that selects it
	Domain   Kind = "domain"
	Email    Kind = "email address"
	Group    Kind = "group"
	Account  Kind = "account"
)

const (
	groupPrefix   = "group:"
	accountPrefix = "user:"
)

// Grantee is a person or a set of people that an allow rule can name.
type Grantee struct {
	Kind Kind
	Name string // as in a rule: PROVIDER/NAME for a Group or an Account, and empty for Everyone
}

// String returns the grantee as an administrator would type it.
func (g Grantee) String() string {
	switch {
	case g.Kind == Everyone:
		return string(Everyone)
	case g.Kind == Account:
		return accountPrefix + g.Name
	case g.Kind == Domain && !strings.Contains(g.Name, "."): // would look like a group
		return "@" + g.Name
	}
	return g.Name
}

// ParseGrantees parses who may access a route that accepts the given identity providers. The text is a
// comma-separated list of these forms:
//
//	example.com       a domain; also @example.com or *@example.com
//	ana@example.com   an email address
//	group:finance     a group of the only provider, whatever its name contains
//
// Or it is exactly one of these:
//
//	everyone          anyone who can sign in; see CheckEveryone
//	finance           a group of the only provider, if the name cannot be mistaken for another form
//	okta/finance      a group of any provider; commas are part of the name, as in LDAP
//	user:okta/00u1    an account
//
// The result is never empty. Errors have the kind Invalid.
func ParseGrantees(text string, providers []string) ([]Grantee, error) {
	text = strings.TrimSpace(text)
	account, isAccount := strings.CutPrefix(text, accountPrefix)
	switch {
	case text == string(Everyone):
		return []Grantee{{Kind: Everyone}}, nil
	case isAccount && providerOf(account) == "":
		return nil, fault.New(fault.Invalid, "%.80q: write an account with its identity provider, such as "+
			"user:okta/00u1", text)
	case isAccount:
		return []Grantee{{Account, account}}, nil
	case isQualifiedGroup(text, providers):
		return []Grantee{{Group, text}}, nil
	case slices.Contains([]string{string(Everyone), "anyone", "authenticated"}, strings.ToLower(text)):
		// These words have a meaning in rules, but are also common group names, such as Okta's Everyone.
		return nil, fault.New(fault.Invalid, "%q is ambiguous: write everyone for anyone who can sign in, or "+
			"group:%[1]s for a group with this name", text)
	case text != "" && !strings.ContainsAny(text, ".,;:@/*"):
		text = groupPrefix + text
	}

	all, err := ParseList(text, providers)
	for _, g := range all {
		if g.Kind == Email && isQualifiedGroup(g.Name, providers) {
			return nil, notInList(g.Name)
		}
	}
	return all, err
}

// ParseList parses only the comma-separated list of [ParseGrantees], so it reads okta/team@example.com as an
// email address. A list has no bare names, so that "group:Sales, EMEA" cannot admit two groups.
func ParseList(text string, providers []string) ([]Grantee, error) {
	var all []Grantee
	for entry := range strings.SplitSeq(text, ",") {
		g, err := parseEntry(strings.TrimSpace(entry), providers)
		if err != nil {
			return nil, err
		}
		all = append(all, g)
	}
	return all, nil
}

// parseEntry parses one entry of a list.
func parseEntry(entry string, providers []string) (Grantee, error) {
	group, isGroup := strings.CutPrefix(entry, groupPrefix)
	group = strings.TrimSpace(group)
	domain := strings.TrimPrefix(strings.TrimPrefix(entry, "*@"), "@")

	switch {
	case isGroup && group != "" && len(providers) == 1:
		return Grantee{Group, providers[0] + "/" + group}, nil
	case isGroup && group != "":
		return Grantee{}, fault.New(fault.Invalid, "write the group %.80q as PROVIDER/NAME, because the route "+
			"does not have exactly one identity provider", group)
	case entry == string(Everyone), strings.HasPrefix(entry, accountPrefix):
		return Grantee{}, notInList(entry)
	case strings.Contains(domain, "@"):
		return Grantee{Email, entry}, nil
	case providerOf(entry) != "":
		return Grantee{}, notInList(entry)
	case strings.Contains(domain, ".") && !strings.ContainsAny(domain, ":; "):
		return Grantee{Domain, domain}, nil
	}
	return Grantee{}, fault.New(fault.Invalid, "%.80q: expected a comma-separated list of domains, email "+
		"addresses or group:NAME", entry)
}

func notInList(entry string) error {
	return fault.New(fault.Invalid, "%.80q cannot be part of a list, which can contain only domains, email "+
		"addresses and group:NAME", entry)
}

// providerOf returns the provider in a text of the form PROVIDER/NAME, or "" for any other text.
func providerOf(text string) string {
	provider, name, _ := strings.Cut(text, "/")
	if name == "" || strings.ContainsAny(provider, ",:@ ") {
		return ""
	}
	return provider
}

// isQualifiedGroup reports whether text names a group as PROVIDER/NAME. A group's name can contain @ and an
// email address can contain a slash, so okta/team@example.com is a group only if okta is a provider.
func isQualifiedGroup(text string, providers []string) bool {
	provider := providerOf(text)
	known := slices.Contains(providers, provider) || provider == identity.ServiceProvider
	return provider != "" && (known || !strings.Contains(text, "@"))
}

// CheckEveryone returns Invalid if granting access to Everyone would admit the public through the provider
// with this issuer URL.
func CheckEveryone(provider, issuer string) error {
	if !OpenToAll(issuer) {
		return nil
	}

	// Elsewhere, a former employee's address can stay verified.
	instead := "groups or email addresses"
	if strings.Contains(issuer, "accounts.google.com") {
		instead = "domains or email addresses"
	}
	return fault.New(fault.Invalid, "anyone can create an account with the identity provider %s: specify "+
		"%s", provider, instead)
}

// OpenToAll reports whether the provider with this issuer URL is known to let anyone create an account.
func OpenToAll(issuer string) bool {
	u, err := url.Parse(strings.ToLower(issuer))
	if err != nil {
		return false
	}

	if u.Hostname() == "login.microsoftonline.com" {
		const personalAccounts = "9188040d-6c67-4c5b-b112-36a304b66dad" // the tenant ID of "consumers"
		tenant, _, _ := strings.Cut(strings.TrimPrefix(u.Path, "/"), "/")
		return slices.Contains([]string{"common", "organizations", "consumers", personalAccounts}, tenant)
	}
	return slices.Contains([]string{"accounts.google.com", "github.com", "gitlab.com"}, u.Hostname())
}
