package web

import (
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
)

// maxClaimants is the maximum number of accounts listed in the note about an unverified email address.
const maxClaimants = 10

// UnverifiedNote lists the accounts that claim an email address without verification.
type UnverifiedNote struct {
	Address  string
	Accounts []claimant
	More     int  // the number of additional accounts that are not listed
	InForm   bool // the address was entered in an access form
}

type claimant struct {
	Name, URL              string
	BlockURL, BlockCommand string // empty if the account is already blocked
}

// Unverified returns a note about the accounts that claim, without verification, the email address in the
// request's search or access form. It returns nil if no account claims the address. Every page shows this
// note, because a search that finds nothing would otherwise hide a user who still has access.
func Unverified(r *Request) *UnverifiedNote {
	for _, parameter := range []string{"user", "q"} {
		sameSearch := func(account string) string { return r.URLWith(parameter, account, "skip", "") }
		if note := claimsOf(r, r.URL.Query().Get(parameter), sameSearch); note != nil {
			return note
		}
	}

	note := claimsOf(r, r.PostForm.Get("group"), ui.UserURL)
	if note != nil {
		note.InForm = true
	}
	return note
}

func claimsOf(r *Request, address string, link func(account string) string) *UnverifiedNote {
	address = strings.TrimSpace(address)
	if !strings.Contains(address, "@") {
		return nil
	}
	known, err := r.Directory(r.Context())
	if err != nil {
		return nil // the audit pages must work without the directory
	}
	found := known.Claiming(address)
	if len(found) == 0 {
		return nil
	}

	note := &UnverifiedNote{Address: escape.Lines(address), More: max(0, len(found)-maxClaimants)}
	for _, e := range found[:len(found)-note.More] {
		account := claimant{Name: escape.Lines(e.Subject), URL: link(e.Subject)}
		if r.View.Keyring.BlockOf(&identity.Identity{Subject: e.Subject}) == nil {
			account.BlockURL = "/sessions/block?user=" + url.QueryEscape(e.Subject)
			account.BlockCommand = "iapmesh revoke user --block --wait " + shell.Operand(e.Subject)
		}
		note.Accounts = append(note.Accounts, account)
	}
	return note
}
