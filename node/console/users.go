package console

import (
	"cmp"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/directory"
	"github.com/iapmesh/iapmesh/node/signins"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type userListPage struct {
	Query string
	Users *table
}

// userList lists the users who have signed in recently, followed by the blocked users who have not.
func (v *visit) userList() (*screen, error) {
	known, err := v.Directory(v.r.Context())
	if err != nil {
		return nil, err
	}

	data := userListPage{Query: strings.TrimSpace(v.r.URL.Query().Get("q")),
		Users: &table{Columns: []string{"User", "Account", "State", "Last sign-in", "Groups"},
			Empty: "No users found. Users appear here after their first sign-in."}}
	users := slices.Concat(known.All(), v.blockedWithoutSignIn(known))
	total, search := len(users), directory.NewSearch(data.Query)
	users = slices.DeleteFunc(users, func(e *directory.Entry) bool {
		return !search.In(e.Email, e.UnverifiedEmail(), e.Name(), e.Subject)
	})

	shown, pages := pageOf(v, "skip", users)
	data.Users.Pages = pages
	for _, e := range shown {
		v.addListedUser(data.Users, e.SignIn())
	}

	return &screen{Section: "Sessions", Title: "Users", Data: data, Command: "iapmesh get users",
		Heading: searchResultHeading(len(users), total, "user", data.Query),
		Lead:    "Everyone who signed in within the last 30 days, and all blocked users."}, nil
}

// searchResultHeading returns "20 users", or "1 of 20 users matches" after a search.
func searchResultHeading(found, total int, noun, query string) string {
	if query == "" {
		return count(total, noun)
	}
	return number(found) + " of " + count(total, noun) + agree(found, " matches", " match")
}

// blockedWithoutSignIn returns the blocked users that the directory lacks: a block outlasts a sign-in record.
func (v *visit) blockedWithoutSignIn(known *directory.Users) (users []*directory.Entry) {
	revocations := v.view.Keyring.Revocations[keyring.RevokeSubject]
	for _, subject := range slices.Sorted(maps.Keys(revocations)) {
		r := revocations[subject]
		if !r.Block || strings.HasPrefix(subject, identity.ServiceProvider+"/") || len(known.Find(subject)) > 0 {
			continue
		}

		who := &iapmeshv1.UserIdentity{Subject: subject, GroupsUnknown: true}
		if addresses := r.Addresses.List(); len(addresses) > 0 {
			who.Email = addresses[0].Email
		}
		users = append(users, directory.NewEntry(directory.User, subject, &iapmeshv1.SignIn{Identity: who}))
	}
	return users
}

func (v *visit) addListedUser(t *table, last *iapmeshv1.SignIn) {
	who := signins.IdentityOf(last.Identity)
	user := cell{Text: cmp.Or(who.Email, who.Subject), Small: clip(who.Name), Link: "/sessions#blocked-users"}
	if who.UnverifiedEmail != "" {
		user.Small = clip(who.UnverifiedEmail) + " (unverified)"
	}

	signedIn := cell{Text: "Unknown"}
	if last.SignedInAt != nil {
		user.Link = userLink(who.Subject)
		signedIn = cell{Text: when(last.SignedInAt.AsTime(), v.cfg.Now()), Small: last.SourceAddress}
	}

	status := cell{State: good, Text: "Active"}
	switch {
	case v.view.Keyring.BlockOf(&who) != nil:
		status = cell{State: bad, Text: "Blocked"}
	case last.ProviderEndedAt != nil:
		status = cell{State: warning, Text: "Ended by provider"}
	}

	groups := cell{Text: cmp.Or(list(who.Groups), "None")}
	if who.GroupsUnknown {
		groups.Text = "Unknown"
	}
	t.add(user, cell{Text: who.Subject, Code: true}, status, signedIn, groups)
}

// accountLinks lead to the lists that show one user. They use exact filters, because a text search for
// ana@example.com also finds diana@example.com.
func accountLinks(u *iapmeshv1.AccessUser) []cell {
	id, name := url.QueryEscape(u.Subject), url.QueryEscape(cmp.Or(u.Email, u.Subject))
	return []cell{
		{Text: "Their sessions", Link: "/sessions?user=" + id},
		{Text: "Their devices", Link: "/devices?user=" + id},
		{Text: "Their connections", Link: "/connections?user=" + id},
		{Text: "Their recordings", Link: "/recordings?user=" + id},
		{Text: "What they accessed", Link: "/audit?from=168h&user=" + name},
		{Text: "Their commands and statements", Link: eventsLink("168h", "user", name)},
		{Text: "Where they were refused, and why", Link: "/audit?from=168h&answer=deny&user=" + name},
	}
}

// userFilter is the account ID or email address to which the request limits a list, or "".
func (v *visit) userFilter() string {
	return strings.ToValidUTF8(strings.TrimSpace(v.r.URL.Query().Get("user")), "\uFFFD")
}
