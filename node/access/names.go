package access

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxReviewed limits how many of a request's groups are checked against the known groups.
const maxReviewed = 1000

// namesLike returns the known accounts and email addresses that are spelled similarly to user.
func namesLike(config *resource.Configuration, users *directory.Users, user string) *spelling.Known {
	if !strings.ContainsAny(user, "/@") {
		return spelling.NewKnown(config.AnyCase()...)
	}

	wanted := []spelling.Name{spelling.OfUser(user)}
	if _, subject, ok := strings.Cut(user, "/"); ok {
		for provider := range config.Providers {
			wanted = append(wanted, spelling.OfUser(provider+"/"+subject))
		}
	}

	known := spelling.NewKnownFor(wanted, config.AnyCase()...)
	for _, e := range users.All() {
		if known.Concerns(e.Subject, e.Email) {
			known.AddUser(e.Subject, e.Email, nil)
		}
	}
	return known
}

// reviewNames checks the hypothetical user and groups in a request. It returns Invalid for a malformed name,
// and a warning for each name that is probably a mistake.
func reviewNames(
	config *resource.Configuration, req *iapmeshv1.ListAccessRequest, users *directory.Users,
) (warnings []string, err error) {
	var all []spelling.Name
	if strings.ContainsAny(req.User, "/@") {
		all = append(all, spelling.OfUser(req.User))
	}
	for _, g := range req.Groups[:min(len(req.Groups), maxReviewed)] {
		all = append(all, spelling.Name{Kind: spelling.Group, Text: g})
	}

	known := namesLike(config, users, req.User)
	for _, group := range slices.Sorted(maps.Keys(users.Groups())) {
		known.Add(spelling.Group, group)
	}

	for _, n := range all {
		if err := n.Check(); err != nil && !known.Has(n) {
			return nil, err
		}
		if warning := cmp.Or(missingProvider(config, n), n.Doubt(known), n.Typo(known)); warning != "" {
			warnings = append(warnings, warning)
		}
	}
	return warnings, nil
}

// missingProvider returns a message if the identity provider of a user or group is not configured, and ""
// otherwise.
func missingProvider(config *resource.Configuration, n spelling.Name) string {
	provider, _, _ := strings.Cut(n.Text, "/")
	if n.Kind == spelling.Group && config.IsTemporary(n.Text) {
		if err := config.CheckTemporary(n.Text); err != nil {
			return err.Error()
		}
		return ""
	}
	if n.Kind == spelling.Email || provider == identity.ServiceProvider || config.Providers[provider] != nil {
		return ""
	}
	return fmt.Sprintf("%s: there is no IdentityProvider %.80q%s", n, provider,
		names.Suggest(provider, slices.Sorted(maps.Keys(config.Providers))))
}

// otherAccount returns an error for an unknown account if the mesh can tell which account was meant: one with
// a similar spelling, or one whose email address was given instead of its ID. The error is Invalid so that
// "revoke user" rejects the name.
func otherAccount(req *iapmeshv1.ListAccessRequest, known *spelling.Known) error {
	n := spelling.OfUser(req.User)
	if !req.OnlyUsers || n.Kind != spelling.User {
		return nil
	}
	if known.Alike(n) != "" || known.AccountOf(n) != "" {
		return fault.New(fault.Invalid, "%s", n.Doubt(known))
	}
	return nil
}

// onlyClaimed returns the error for an email address that some users claim but none has verified. It returns
// nil if no user claims the address.
func onlyClaimed(users *directory.Users, address string) error {
	var accounts []string
	for _, e := range users.Claiming(address) {
		accounts = append(accounts, strconv.Quote(e.Subject))
	}
	if len(accounts) == 0 {
		return nil
	}
	return fault.New(fault.NotFound, "no known user has the verified address %.80q: it is claimed without "+
		"verification by %s", address, phrase.Some(accounts, 3))
}

// unknownUser returns the error for an account or email address that matches no user. The error is Invalid if
// the name is certainly misspelled, so that "revoke user" rejects it, and NotFound otherwise.
func unknownUser(config *resource.Configuration, user string, known *spelling.Known) error {
	text := fmt.Sprintf("%.80q has not signed in within %d days", user, signins.KnownFor/(24*time.Hour))
	if !strings.ContainsAny(user, "/@") {
		if config.Services[user] != nil {
			text += fmt.Sprintf("; did you mean %q?", identity.ServiceProvider+"/"+user)
		}
		return fault.New(fault.NotFound, "%s", text)
	}

	n := spelling.OfUser(user)
	if err := n.Check(); err != nil {
		return err
	}

	missing := missingProvider(config, n)
	provider, subject, _ := strings.Cut(user, "/")
	for _, other := range slices.Sorted(maps.Keys(config.Providers)) {
		if missing != "" && (names.Near(provider, other) || known.Has(spelling.OfUser(other+"/"+subject))) {
			return fault.New(fault.Invalid, "%s: there is no IdentityProvider %.80q: did you mean %.120q?", n,
				provider, other+"/"+subject)
		}
	}

	if hint := cmp.Or(missing, n.Doubt(known), n.Typo(known)); hint != "" {
		text += "; " + hint
	}
	return fault.New(fault.NotFound, "%s", text)
}
