package userpages

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type userListPage struct {
	Query string
	Users *ui.Table
}

// showUsers lists the users who have signed in recently, followed by the blocked users who have not.
func showUsers(r *web.Request) (*web.Page, error) {
	known, err := r.Directory(r.Context())
	if err != nil {
		return nil, err
	}

	data := userListPage{Query: strings.TrimSpace(r.URL.Query().Get("q")),
		Users: &ui.Table{Columns: []string{"User", "Account", "State", "Last sign-in", "Groups", "Admin role"},
			Empty: "No users found. Users appear here after their first sign-in."}}
	users := slices.Concat(known.All(), blockedWithoutSignIn(r, known))
	total, search := len(users), directory.NewSearch(data.Query)
	users = slices.DeleteFunc(users, func(e *directory.Entry) bool {
		return !search.In(e.Email, e.UnverifiedEmail(), e.Name(), e.Subject)
	})

	shown, pages := web.Paginate(r, "skip", users)
	data.Users.Pages = pages
	for _, e := range shown {
		addListedUser(r, data.Users, e.SignIn())
	}

	return &web.Page{Section: "Users", Title: "Users", Data: data, Command: "iapmesh get users",
		Heading: searchResultHeading(len(users), total, "user", data.Query),
		Lead:    "Everyone who signed in within the last 30 days, and all blocked users."}, nil
}

// searchResultHeading returns a heading such as "20 users", or "1 of 20 users matches" after a search.
func searchResultHeading(found, total int, noun, query string) string {
	if query == "" {
		return ui.Count(total, noun)
	}
	return ui.Number(found) + " of " + ui.Count(total, noun) + ui.Plural(found, " matches", " match")
}

// blockedWithoutSignIn returns the blocked users who are missing from the directory, because a block can
// outlast the user's sign-in record.
func blockedWithoutSignIn(r *web.Request, known *directory.Users) (users []*directory.Entry) {
	revocations := r.View.Keyring.Revocations[keyring.RevokeSubject]
	for _, subject := range slices.Sorted(maps.Keys(revocations)) {
		revocation := revocations[subject]
		if !revocation.Block || strings.HasPrefix(subject, identity.ServiceProvider+"/") ||
			len(known.Find(subject)) > 0 {
			continue
		}

		who := &iapmeshv1.UserIdentity{Subject: subject, GroupsUnknown: true}
		if addresses := revocation.Addresses.List(); len(addresses) > 0 {
			who.Email = addresses[0].Email
		}
		users = append(users, directory.NewEntry(directory.User, subject, &iapmeshv1.SignIn{Identity: who}))
	}
	return users
}

func addListedUser(r *web.Request, t *ui.Table, last *iapmeshv1.SignIn) {
	who := signins.IdentityOf(last.Identity)
	user := ui.Cell{Text: cmp.Or(who.Email, who.Subject), Small: ui.Clip(who.Name),
		Link: "/sessions#blocked-users"}
	if who.UnverifiedEmail != "" {
		user.Small = ui.Clip(who.UnverifiedEmail) + " (unverified)"
	}

	signedIn := ui.Cell{Text: "Unknown"}
	if last.SignedInAt != nil {
		user.Link = ui.UserURL(who.Subject)
		signedIn = ui.Cell{Text: ui.Time(last.SignedInAt.AsTime(), r.Now()), Small: last.SourceAddress}
	}

	status := ui.Cell{State: ui.OK, Text: "Active"}
	switch {
	case r.View.Keyring.BlockOf(&who) != nil:
		status = ui.Cell{State: ui.Bad, Text: "Blocked"}
	case last.ProviderEndedAt != nil:
		status = ui.Cell{State: ui.Warn, Text: "Ended by provider"}
	}

	groups := ui.Cell{Text: cmp.Or(ui.List(who.Groups), "None")}
	if who.GroupsUnknown {
		groups.Text = "Unknown"
	}
	t.Add(user, ui.Cell{Text: who.Subject, Code: true}, status, signedIn, groups,
		ui.Cell{Text: r.AdminRoles(&who)})
}

// userFilter returns the account ID or email address in the "user" query parameter, or "" if there is none.
func userFilter(r *web.Request) string {
	return strings.ToValidUTF8(strings.TrimSpace(r.URL.Query().Get("user")), "\uFFFD")
}
