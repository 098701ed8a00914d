package userpages

import (
	"cmp"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
)

// confirmUnblockUser renders the confirmation page for unblocking an account. The form has the same handler
// as the Unblock buttons in the list of blocked users.
func confirmUnblockUser(r *web.Request) (*web.Page, error) {
	who := identity.Identity{Subject: userFilter(r)}
	known, err := r.Directory(r.Context())
	if err != nil {
		return nil, err
	}
	for _, e := range known.Find(who.Subject) {
		if e.Subject == who.Subject {
			who.Email = e.Email
		}
	}

	name := escape.Lines(ui.Clip(cmp.Or(who.Email, who.Subject, "The user")))
	backLink := ui.Cell{Text: "Cancel", Link: ui.UserURL(who.Subject)}
	block := r.View.Keyring.BlockOf(&who)
	if block == nil {
		backLink.Text = "Show the user"
		return &web.Page{Section: "Users", Title: "Unblock " + name, Heading: name + " is not blocked",
			Lead: "Nothing has been changed.", Data: ui.Confirmation{Done: true, Back: backLink},
			Command: "iapmesh get users"}, nil
	}

	data := ui.Confirmation{URL: "/sessions", Value: block.Value, WithoutReason: true, Back: backLink,
		Needs: r.RoleHint(keyring.Operator, "unblock users"), Choices: []ui.Choice{unblockChoice(r, &who, block)}}
	if data.Needs != "" {
		data.Choices[0].Button = nil
	}
	return &web.Page{Section: "Users", Title: "Unblock " + name, Heading: "Unblock " + name + "?", Data: data,
		Lead: "Nothing has been changed yet.", Command: "iapmesh unblock user " + shell.Operand(block.Value)}, nil
}

// unblockChoice explains what lifting a block does. The block may belong to another account, because a block
// also covers its account's email addresses.
func unblockChoice(r *web.Request, who *identity.Identity, block *keyring.Revocation) ui.Choice {
	account := escape.Lines(block.Value)
	choice := ui.Choice{Title: "The account " + account,
		Description: r.Humanize(block.By) + " blocked it " + ui.OnTime(block.At, r.Now()) + ".",
		Button:      &ui.Action{Do: "unblock", Text: "Unblock the account"},
		Effects: []ui.Cell{{Text: "The account can sign in again, with the access that the policies give it."},
			{Text: "Sessions from before the block stay ended."}}}
	if block.Reason != "" {
		choice.Description += " Reason: “" + escape.Lines(block.Reason) + "”"
	}

	if block.Value != who.Subject {
		choice.Effects = append(choice.Effects, ui.Cell{State: ui.Warn,
			Text: escape.Lines(who.Subject) + " is refused because the block of " + account +
				" covers its email address. Lifting that block unblocks both accounts."})
	}

	all := r.View.Keyring.Revocations[keyring.RevokeSubject]
	for _, subject := range slices.Sorted(maps.Keys(all)) {
		if other := all[subject]; subject != block.Value && other.Block && other.Refuses(who) {
			choice.Effects = append(choice.Effects, ui.Cell{State: ui.Warn,
				Text: "The user stays refused until you also unblock " + escape.Lines(subject) +
					", whose block covers the same email address."})
		}
	}
	return choice
}
