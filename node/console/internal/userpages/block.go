package userpages

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/blockaddr"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/auditview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// candidate is an account that may belong to the user, with the evidence for it.
type candidate struct{ subject, email, says string }

// has reports whether user is the account's email address or ID.
func (c candidate) has(user string) bool {
	return user != "" && (c.subject == user || strings.EqualFold(c.email, user))
}

// candidates returns a superset of the accounts that recently signed in as user, or that share an email
// address with such an account. Console sign-ins in the audit log take precedence over sign-ins reported by
// proxies, which a compromised proxy could forge. It returns false for complete if the audit log was not
// fully searched.
func candidates(r *web.Request, user string) (accounts []candidate, complete bool, err error) {
	known, err := r.Directory(r.Context())
	if err != nil {
		return nil, false, err
	}

	now, all := r.Now(), map[string]candidate{}
	mesh, done := auditview.Searcher(r.Env, r.View, web.QueryTimeout)
	defer done()
	found, err := mesh.Search(r.Context(), &iapmeshv1.QueryRequest{Kind: string(audit.KindAdmin),
		Decision: audit.Allow, From: timestamppb.New(now.Add(-adminsession.MaxLife)), Limit: 1000})
	if err == nil { // blocking must also work while aggregators are down
		complete = auditview.IsComplete(found) && len(found.Missing) == 0
		for _, record := range found.Records {
			all[record.Actor.Subject] = candidate{record.Actor.Subject, record.Actor.Email,
				"It signed in to the console " + ui.OnTime(record.Time, now)}
		}
	}

	for _, who := range known.Related(user, all[user].email) {
		if _, recorded := all[who.Subject]; !recorded {
			all[who.Subject] = candidate{who.Subject, who.Email,
				r.NodeName(who.NodeID) + " reports that it signed in " + ui.OnTime(who.SignedInAt(), now)}
		}
	}
	return slices.SortedFunc(maps.Values(all),
		func(a, b candidate) int { return cmp.Compare(a.subject, b.subject) }), complete, nil
}

// confirmBlockUser renders the confirmation page for blocking a user. It offers a choice for each matching
// account, since accounts can share an email address.
func confirmBlockUser(r *web.Request) (*web.Page, error) {
	user := strings.TrimSpace(r.URL.Query().Get("user"))
	all, complete, err := candidates(r, user)
	if err != nil {
		return nil, err
	}

	accounts := slices.DeleteFunc(slices.Clone(all), func(c candidate) bool { return !c.has(user) })
	// If accounts only claim the address without verification, the shared page layout lists them, so this page
	// needs no choices of its own.
	if len(accounts) == 0 && web.Unverified(r) != nil {
		return &web.Page{Section: "Users", Title: "Choose an account", Heading: "Choose the account to block",
			Lead:    "No recent sign-in with this verified address was found. Nothing has been changed.",
			Data:    ui.Confirmation{Done: true, Back: ui.Cell{Text: "Cancel", Link: "/sessions"}},
			Command: "iapmesh revoke user --block --wait " + shell.Operand(user)}, nil
	}
	if len(accounts) == 0 && !complete {
		return nil, fault.New(fault.NotFound, "no account was found for %.80q, but some console sign-ins could "+
			"not be searched. Use the CLI: iapmesh revoke user --help", user)
	}
	if len(accounts) == 0 {
		return nil, fault.New(fault.NotFound, "no account for %.80q has signed in recently. Use the CLI to "+
			"search the entire audit log: iapmesh revoke user --help", user)
	}

	data := ui.Confirmation{URL: r.URLWith(), Reason: r.Reason(),
		Needs: r.RoleHint(keyring.Operator, "block users"), Back: ui.Cell{Text: "Cancel", Link: "/sessions"}}
	blocked := 0
	for _, c := range accounts {
		sessions, err := listSessions(r, &iapmeshv1.ListSessionsRequest{Name: c.subject})
		if err != nil {
			return nil, err
		}
		choice := blockUserChoice(r, c, sessions.Sessions)
		if block := ownBlock(r, c.subject); block != nil {
			data.Value += blockVersion(block)
			blocked++
			choice.Description = r.DescribeBlock(block)
			choice.Button.Text = "Replace the block"
			choice.Effects = slices.Insert(choice.Effects, 0, ui.Cell{State: ui.Warn,
				Text: "The account is already blocked. Blocking it again replaces the block's reason, time and " +
					"author. The audit log keeps both blocks."})
		}
		choice.Effects = append(choice.Effects, c.addressEffects(all)...)
		choice.Effects = append(choice.Effects, storedProfilesEffect(r))
		for _, choice := range withApprovals(r, choice, c) {
			if data.Needs != "" {
				choice.Button = nil
			}
			data.Choices = append(data.Choices, choice)
		}
	}

	name := escape.Lines(cmp.Or(accounts[0].email, user))
	heading := "Block " + name + "?"
	if blocked == len(accounts) {
		heading = name + " is already blocked"
	}
	return &web.Page{Section: "Users", Title: "Block " + name, Heading: heading, Data: data,
		Lead:    "Nothing has been changed yet.",
		Command: "iapmesh revoke user --block --wait " + shell.Operand(accounts[0].subject)}, nil
}

// ownBlock returns the block that blocking an account would replace, or nil.
func ownBlock(r *web.Request, account string) *keyring.Revocation {
	if block := r.View.Keyring.Revocations[keyring.RevokeSubject][account]; block != nil && block.Block {
		return block
	}
	return nil
}

// blockVersion identifies a block in the form's "value" field, which lists the blocks that the page showed.
func blockVersion(block *keyring.Revocation) string { return fmt.Sprintf("(%d)", block.At.UnixNano()) }

func blockUserChoice(r *web.Request, c candidate, sessions []*iapmeshv1.SessionStatus) ui.Choice {
	own := 0
	for _, s := range sessions {
		if s.Subject == c.subject {
			own++
		}
	}

	provider, _, _ := strings.Cut(c.subject, "/")
	choice := ui.Choice{Title: "The account " + escape.Lines(c.subject), Description: c.says + ".",
		Button: &ui.Action{Do: c.subject, Class: ui.ConfirmButton,
			Text: "Block the account, end " + ui.Count(own, "session")},
		Effects: []ui.Cell{{Text: "All of its sessions end immediately, in every region. Open " +
			"connections are closed."},
			{Text: "New sign-ins are refused until the account is unblocked."},
			{Text: "The account at " + escape.Lines(provider) + " is not affected. Block it there, too."}}}

	if own == 0 {
		choice.Button.Text = "Block the account"
	}
	if c.subject == r.Session.Subject {
		choice.Button.Text = "Block your own account"
		choice.Effects = append(choice.Effects,
			ui.Cell{State: ui.Bad, Text: "This is your own account. You will also lose access to the console."})
	}
	return choice
}

// storedProfilesEffect returns a note that lists the valid stored administrator profiles, because blocking a
// user does not revoke them.
func storedProfilesEffect(r *web.Request) ui.Cell {
	var valid []string
	for _, admin := range r.View.Keyring.Admins {
		if admin.Check(r.Now()) == nil {
			valid = append(valid, admin.Name+" ("+string(admin.Role)+")")
		}
	}
	slices.Sort(valid)

	const notEnded = "This block does not end any stored administrator profile."
	if len(valid) == 0 {
		return ui.Cell{Text: notEnded + " None is currently valid."}
	}
	return ui.Cell{State: ui.Warn,
		Text: notEnded + " These profiles remain valid: " + strings.Join(valid, ", ") +
			". An owner or operator profile can lift the block, so revoke any that the user has with " +
			"“iapmesh revoke admin”."}
}

// blockedAddresses returns the email addresses to block along with account, omitting any that the leader
// would reject as invalid.
func blockedAddresses(account string, all []candidate) []*iapmeshv1.BlockedAddress {
	addresses := blockaddr.For(account, nil, func(user string) (known []identity.Identity) {
		for _, c := range all {
			// Match the blocked account by ID only, because another account could claim that ID as its email
			// address.
			if c.subject == user || user != account && c.has(user) {
				known = append(known, identity.Identity{Subject: c.subject, Email: c.email})
			}
		}
		return known
	})
	return slices.DeleteFunc(addresses, func(a *iapmeshv1.BlockedAddress) bool {
		return keyring.BlockedAddress{Email: a.Email, Spared: a.Spared}.Validate() != nil
	})
}

// addressEffects explains how blocking the account affects other accounts with its email address.
func (c candidate) addressEffects(all []candidate) []ui.Cell {
	addresses := blockedAddresses(c.subject, all)
	if len(addresses) == 0 {
		return []ui.Cell{{Text: "The account has no verified email address of its own, so the user could sign in " +
			"again under a different ID."}}
	}
	effects := []ui.Cell{{Text: "New accounts with " + escape.Lines(c.email) +
		" are refused too, at every identity provider."}}
	if others := addresses[0].Spared; len(others) > 0 {
		effects = append(effects,
			ui.Cell{Text: "This block does not apply to " + escape.Lines(health.Some(others)) +
				", with the same email address."})
	}
	return effects
}

func blockUser(r *web.Request) (string, error) {
	account, andApproved := strings.CutPrefix(r.PostFormValue("do"), endApproved)
	// A double click or a retry has the same reason, and an empty reason keeps the old one.
	if block := ownBlock(r, account); block != nil && r.Reason() != "" && r.Reason() != block.Reason &&
		!strings.Contains(r.PostFormValue("value"), blockVersion(block)) {
		return "", fault.New(fault.Conflict, "the account was blocked after you opened this page")
	}

	req := &iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: account,
		Block: true, Reason: r.Reason(), EndApproved: andApproved}
	// The leader may not know users who only sign in to the console. If this lookup fails, the leader still
	// blocks the email addresses that it knows.
	all, _, _ := candidates(r, account)
	if !strings.HasPrefix(account, identity.ServiceProvider+"/") {
		req.Addresses = blockaddr.OrLastSignIn(blockedAddresses(account, all))
	}

	resp, err := r.Revoke(req)
	if err != nil || !andApproved {
		return web.RolloutURL("/sessions", resp.GetRollout()), err
	}
	last, err := endApprovedBy(r, account, resp.Rollout)
	if err != nil {
		return "", web.PartialError{Err: err,
			Done: "The account is blocked, but memberships that it approved are still in force."}
	}
	return web.RolloutURL(ui.RequestsPath, last), nil
}

// endApproved is a prefix for the account ID in the form's "do" value. It requests that the block also end
// the memberships that the account approved. No account ID has this prefix.
const endApproved = "end-approved:"

// withApprovals returns the block choice and, if the account has approved memberships, a second choice that
// also ends them. Blocking an account does not end the memberships that it approved.
func withApprovals(r *web.Request, block ui.Choice, c candidate) []ui.Choice {
	approved := state.ApprovedBy(r.View.AccessRequests(), r.Now(), c.approver)
	if len(approved) == 0 {
		return []ui.Choice{block}
	}

	var names []string
	for _, request := range approved {
		names = append(names, fmt.Sprintf("%s in %s%s", personName(request.Requester), identity.TemporaryPrefix,
			request.Group))
	}

	memberships, list := ui.Count(len(approved), "membership"), escape.Lines(ui.List(names))
	both := ui.Choice{Title: block.Title + " and its approvals",
		Description: "Choose this if the account may be compromised.",
		Effects: append(slices.Clone(block.Effects),
			ui.Cell{State: ui.Bad, Text: ui.Capitalize(memberships) + " that it approved or extended " +
				ui.Plural(len(approved), "ends", "end") + ", with all extensions: " + list + "."}),
		Button: &ui.Action{Do: endApproved + c.subject, Class: ui.ConfirmButton,
			Text: "Block the account, end " + memberships}}

	block.Effects = append(block.Effects, ui.Cell{State: ui.Warn,
		Text: ui.Capitalize(memberships) + " that it approved or extended " + ui.Plural(len(approved), "stays",
			"stay") + ": " + list + "."})
	return []ui.Choice{block, both}
}

func (c candidate) approver(p *iapmeshv1.AccessPerson) bool { return p.GetSubject() == c.subject }

// endApprovedBy ends the memberships that a blocked account has approved, and returns the last rollout. It
// queries the leader, because the local view could miss an approval made just before the block. There are
// normally no such memberships left, but the leader waits only a few seconds for them to end.
func endApprovedBy(r *web.Request, account string, last *iapmeshv1.Rollout) (*iapmeshv1.Rollout, error) {
	all, err := web.Call(r, iapmeshv1.NewMembershipServiceClient,
		iapmeshv1.MembershipServiceClient.ListMemberships, &iapmeshv1.ListMembershipsRequest{})
	if err != nil {
		return nil, err
	}
	for _, request := range state.ApprovedBy(all.Requests, state.Time(all.At),
		candidate{subject: account}.approver) {
		resp, err := deleteMembership(r, request.Id, "one of its approvers, "+account+", was blocked")
		if fault.Is(err, fault.Conflict) { // the membership has just expired
			continue
		}
		if err != nil {
			return nil, err
		}
		last = resp.Rollout
	}
	return last, nil
}
