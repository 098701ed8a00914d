package meshpages

import (
	"cmp"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/keyname"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/statusview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// keyState returns a key's state, and whether the key can be used now.
func keyState(k *keyring.Key, now time.Time) (state ui.Cell, works bool) {
	swept, _ := keyring.SweepKey(*k, now) // the leader may not have recorded the expiry yet
	switch swept.State {
	case keyring.KeyActive:
		return ui.Cell{State: ui.OK, Text: "works"}, true
	case keyring.KeyRetiring:
		return ui.Cell{State: ui.Off, Text: "retiring"}, true
	case keyring.KeySuspended:
		return ui.Cell{State: ui.Warn, Text: "suspended"}, false
	case keyring.KeyExhausted:
		return ui.Cell{State: ui.Off, Text: "used up"}, false
	}
	if k.AwaitsApproval() {
		return ui.Cell{State: ui.Warn, Text: "awaiting approval"}, false
	}
	return ui.Cell{State: ui.Off, Text: string(swept.State)}, false
}

// scopeText describes the nodes or the service that a key admits.
func scopeText(k *keyring.Key) string {
	who := "the service " + k.Service
	if k.Service == "" {
		var roles []string
		for _, r := range k.Grants {
			roles = append(roles, roleWords[r].many)
		}
		who = ui.List(roles)
	}
	if k.Private {
		who = "private " + who
	}
	return who + ", in " + cmp.Or(ui.List(k.Regions), "any region")
}

func usesText(k *keyring.Key) string {
	switch {
	case k.Service != "":
		return "not counted"
	case k.MaxUses == 0:
		return ui.Count(k.Uses, "time") + ", no limit"
	}
	return ui.Number(k.Uses) + " of " + ui.Count(k.MaxUses, "time")
}

// worksUntil returns the earliest of a key's expiry, its revocation and the end of its grace period.
func worksUntil(k *keyring.Key) time.Time {
	until := k.ExpiresAt
	for _, t := range []time.Time{k.GraceUntil, k.RevokedAt} {
		if !t.IsZero() && t.Before(until) {
			until = t
		}
	}
	return until
}

func showKeys(r *web.Request) (*web.Page, error) {
	now, all := r.Now(), r.URL.Query().Has("all")
	failing, bound := map[string]bool{}, map[string]int{}
	for _, w := range r.Status().Warnings {
		if w.Kind == iapmeshv1.WarningKind_WARNING_KIND_KEY_ROTATION ||
			w.Kind == iapmeshv1.WarningKind_WARNING_KIND_JOIN_KEY {
			failing[w.Subject] = true
		}
	}

	for _, n := range r.View.Keyring.Nodes {
		if !web.IsGone(n) {
			bound[n.BoundKey]++
		}
	}

	stateOf := func(k *keyring.Key) (ui.Cell, bool) {
		state, works := keyState(k, now)
		if failing[k.ID] && k.State != keyring.KeySuspended {
			state = ui.Cell{State: ui.Warn, Text: "needs a successor"}
		}
		return state, works
	}
	rank := func(k *keyring.Key) int {
		state, _ := stateOf(k)
		return slices.Index([]string{ui.Warn, ui.OK, ui.Off}, state.State)
	}

	t := &ui.Table{ID: "keys", Empty: "No keys are in use.",
		Columns: []string{"Key", "State", "Admits", "Used", "Valid until", "#Nodes"}}
	working, hidden := 0, 0
	for _, k := range slices.SortedFunc(maps.Values(r.View.Keyring.Keys), func(a, b *keyring.Key) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)), b.CreatedAt.Compare(a.CreatedAt), cmp.Compare(a.ID, b.ID))
	}) {
		state, works := stateOf(k)
		over := !works && state.State == ui.Off
		if over && !all && bound[k.ID] == 0 && now.Sub(worksUntil(k)) > 24*time.Hour {
			hidden++
			continue
		}

		name, until := ui.Cell{Text: k.Name, Link: "/keys/" + k.ID}, ui.Cell{Text: ui.Time(worksUntil(k), now)}
		if works {
			working++
			until.Small = "in " + ui.Duration(worksUntil(k).Sub(now))
		}
		if k.Scheduled() && k.Successor == "" && !over {
			name.Small = "rotated every " + ui.Duration(k.RotateEvery) + " by " + r.NodeName(k.Rotator)
		}
		t.Add(name, state, ui.Cell{Text: scopeText(k)}, ui.Cell{Text: usesText(k)}, until,
			ui.Cell{Text: ui.Number(bound[k.ID])}).Gone = over
	}
	t.Rows, t.Pages = web.Paginate(r, "skip", t.Rows)

	data := struct {
		Keys  *ui.Table
		Older string
	}{Keys: t}
	if hidden > 0 {
		data.Older = "Show " + ui.Count(hidden, "older key")
	}
	return &web.Page{Section: "Keys", Title: "Provisioning keys", Live: true, Data: data,
		Command: "iapmesh get keys",
		Heading: ui.Count(working, "provisioning key") + ui.Plural(working, " works", " work"),
		Lead: "A machine uses a provisioning key once, to join the mesh. A service uses its key " +
			"for every call."}, nil
}

type keyPage struct {
	Problems []ui.Problem
	Rotation *ui.Progress
	Tree     []branch
	Earlier  string // a note on the keys that Tree omits
	Activity []ui.Cell
	AuditURL string
	Facts    []ui.Cell
	Actions  []ui.Action
	Needs    ui.Cell // explains a missing button; Small is the equivalent CLI command
}

// branch is one key of a rotation chain, together with the nodes that joined using that key.
type branch struct {
	Name, State ui.Cell
	Nodes       []leaf
	Pages       *ui.Pager
}

type leaf struct {
	Name, State   ui.Cell
	Region, Small string
}

func showKey(r *web.Request) (*web.Page, error) {
	covered, err := keyname.Covered(r.View.Keyring.Keys, r.PathValue("key"), r.Now())
	if err != nil {
		return nil, err
	}
	k := covered[0]

	now, chain := r.Now(), r.View.Keyring.Lineage(k.ID)
	state, works := keyState(k, now)
	data := keyPage{Problems: statusview.Problems(r, diag.Key, k.ID), Rotation: keyRotation(r, k),
		Activity: keyActivity(r, chain), AuditURL: "/audit?from=all&key=" + url.QueryEscape(k.Name),
		Facts: keyFacts(r, k)}
	data.Tree, data.Earlier = lineageTree(r, k, chain)
	data.Actions, data.Needs = keyActions(r, k, works)
	heading, lead := "The key "+k.Name+" is "+state.Text, "It was for "+scopeText(k)+"."
	if state.State == ui.OK {
		heading = "The key " + k.Name + " " + state.Text
	}
	if works {
		lead = "It admits " + scopeText(k) + ", until " + ui.Time(worksUntil(k), now) + "."
	} else if state.State == ui.Warn {
		lead = "It is for " + scopeText(k) + ". It cannot currently be used."
	}
	return &web.Page{Section: "Keys", Title: "Key " + k.Name, Heading: heading, Lead: lead, Live: true,
		Data: data, Command: "iapmesh trace key " + k.ID}, nil
}

func keyFacts(r *web.Request, k *keyring.Key) []ui.Cell {
	now := r.Now()
	facts := []ui.Cell{{Label: "Issued", Text: ui.Time(k.CreatedAt, now),
		Small: "by " + r.Humanize(k.CreatedBy)},
		{Label: "Used", Text: usesText(k)}}
	if rule := k.Token; rule != nil {
		facts = append(facts,
			ui.Cell{Label: "Requires a token from", Text: ui.Printable(rule.Issuer), Small: rule.TrustText()},
			ui.Cell{Label: "Required claims", Text: ui.Printable(rule.ClaimsText())},
			ui.Cell{Label: "Required audience", Text: rule.Audience, Code: true})
	}

	if k.Scheduled() {
		facts = append(facts, ui.Cell{Label: "Rotated", Text: "every " + ui.Duration(k.RotateEvery),
			Small: "by " + r.NodeName(k.Rotator)})
	}
	if !k.RevokedAt.IsZero() {
		facts = append(facts, ui.Cell{Label: "Revoked", Text: ui.Time(k.RevokedAt, now),
			Small: "by " + r.Humanize(k.RevokedBy)})
	}
	if k.Reason != "" {
		facts = append(facts, ui.Cell{Label: "Reason", Text: ui.Printable(k.Reason)})
	}
	return append(facts, ui.Cell{Label: "Id", Text: k.ID, Code: true})
}

// lineageTree lists the keys of a rotation chain with their nodes. Session counts are only available if there
// is a leader.
func lineageTree(
	r *web.Request, asked *keyring.Key, chain []keyring.Branch,
) (tree []branch, notShown string) {
	sessions := map[string]*iapmeshv1.SessionCount{}
	resp, _ := web.Call(r, iapmeshv1.NewLineageServiceClient, iapmeshv1.LineageServiceClient.GetLineage,
		&iapmeshv1.GetLineageRequest{Key: asked.ID, Summary: true})
	for _, k := range resp.GetLineage().GetKeys() {
		for _, n := range k.Nodes {
			sessions[n.Node.Id] = n.Sessions
		}
	}

	for i, b := range chain {
		nodes := slices.Concat(b.Nodes, b.Rebound)
		// Skip old keys without nodes, because daily rotation leaves hundreds of them.
		if len(nodes) == 0 && b.Key != asked && i < len(chain)-1 {
			continue
		}

		next := branch{Name: ui.Cell{Text: b.Key.Name + ", issued " + ui.OnTime(b.Key.CreatedAt, r.Now())}}
		next.State, _ = keyState(b.Key, r.Now())
		if b.Key != asked {
			next.Name.Link = "/keys/" + b.Key.ID
		}

		nodes, next.Pages = web.Paginate(r, "skip-"+b.Key.ID, nodes)
		for _, n := range nodes {
			l := leaf{Name: ui.Cell{Text: n.Name, Link: "/nodes/" + n.ID}, Region: n.Region, State: nodeState(r, n)}
			if s := sessions[n.ID]; s.GetAtMost() > 0 {
				l.Small = ui.Capitalize(sessionsText(s)) + " in use started on this node"
			}
			next.Nodes = append(next.Nodes, l)
		}
		tree = append(tree, next)
	}

	if others := len(chain) - len(tree); others > 0 {
		notShown = "No node joined with " + ui.Count(others, "other key") + " in this rotation."
	}
	return tree, notShown
}

// keyRotation shows which nodes have switched to a key's successor, or returns nil if there is no rotation.
func keyRotation(r *web.Request, k *keyring.Key) *ui.Progress {
	next := r.View.Keyring.Keys[k.Successor]
	if !k.RotateRequested && (next == nil || k.State != keyring.KeyRetiring && k.State != keyring.KeyRetired) {
		return nil
	}

	f := &ui.Progress{ID: "rotation"}
	for _, n := range r.View.Keyring.NodesByRegion() {
		switch {
		case !n.Trusted():
		case n.BoundKey == k.ID:
			f.Add(n, ui.NodeWaiting, "Waiting")
		case next != nil && n.BoundKey == next.ID:
			f.Add(n, ui.NodeDone, "Bound to the new key")
		}
	}

	switch {
	case next == nil:
		f.Heading = r.NodeName(k.Rotator) + " is generating the new key and storing its secret"
	case f.All == 0:
		f.Heading = "The key has a successor"
	default:
		f.Heading = fmt.Sprintf("The key has a successor: %d of %s %s bound to it", f.Done, ui.Count(f.All, "node"),
			ui.Plural(f.Done, "is", "are"))
	}
	return f
}

func keyActions(r *web.Request, k *keyring.Key, works bool) (actions []ui.Action, needs ui.Cell) {
	path := "/keys/" + k.ID
	if !r.HasRole(keyring.Operator) {
		return nil, ui.Cell{Text: r.RoleHint(keyring.Operator, "suspend and rotate keys")}
	}

	if _, err := keyring.RequestKeyRotation(*k); err == nil {
		actions = append(actions, ui.Action{URL: path, Do: "rotate", Text: "Rotate this key now",
			Note: r.NodeName(k.Rotator) + " generates the next key, and nodes switch to it automatically. No one " +
				"is signed out."})
	} else if works && k.Successor == "" {
		needs = ui.Cell{Text: "No node rotates this key, and secrets are never generated in a browser. To " +
			"rotate it, run:",
			Small: "iapmesh rotate key " + k.Name + " --key-out FILE"}
	}
	if k.AwaitsApproval() {
		needs = ui.Cell{Text: "Another administrator can approve it with:", Small: "iapmesh approve key " + k.ID}
	}

	actions = append(actions, actionsToStopKey(r, k)...)
	if len(actions) == 0 {
		needs = ui.Cell{Text: "No actions are available. Revoking a key is permanent."}
	}
	return actions, needs
}

// actionsToStopKey returns the suspend, resume and revoke buttons. If k is the current key for its name, the
// buttons act on all keys with that name. Otherwise they act only on k.
func actionsToStopKey(r *web.Request, k *keyring.Key) (actions []ui.Action) {
	now, users, path, scope := r.Now(), "new nodes", "/keys/"+k.Name, ""
	if k.Service != "" {
		users = "calls"
	}
	covered, _ := keyname.Covered(r.View.Keyring.Keys, k.Name, now)
	if len(covered) == 0 || covered[0].ID != k.ID {
		covered, path, scope = []*keyring.Key{k}, "/keys/"+k.ID, "Other keys with this name are not affected. "
	} else if len(covered) > 1 {
		scope = "This covers " + ui.Count(len(covered), "key") + " named " + k.Name + ". "
	}

	var suspended, suspendable, unrevoked, hasNodes bool
	ids := map[string]bool{}
	for _, c := range covered {
		_, err := keyname.Suspend(*c, "", now)
		suspended = suspended || c.State == keyring.KeySuspended
		suspendable = suspendable || err == nil && keyname.Usable(c, now)
		unrevoked = unrevoked || c.State != keyring.KeyRevoked
		ids[c.ID] = true
	}
	for _, n := range r.View.Keyring.Nodes {
		hasNodes = hasNodes || !web.IsGone(n) && (ids[n.ProvisioningKey] || ids[n.BoundKey])
	}

	if suspended {
		actions = append(actions,
			ui.Action{URL: path, Do: "resume", Text: "Allow " + users + " again", Note: scope})
	}
	if suspendable {
		actions = append(actions, ui.Action{URL: path, Do: "suspend", Class: "quiet",
			Text: "Suspend: no " + users + " for now",
			Note: scope + "Nodes that have already joined keep running. You can undo this."})
	}
	revoke := ui.Action{URL: path + "/revoke", Class: ui.DangerButton, Text: "Revoke this key permanently…",
		Note: scope + "You can review the impact first."}
	if !unrevoked {
		revoke.Text = "Stop its nodes, too…"
	}
	if unrevoked || hasNodes {
		actions = append(actions, revoke)
	}
	return actions
}

func changeKey(r *web.Request) (string, error) {
	ref := r.PathValue("key")
	covered, err := keyname.Covered(r.View.Keyring.Keys, ref, r.Now())
	if err != nil {
		return "", err
	}
	k := covered[0]

	var resp interface{ GetRollout() *iapmeshv1.Rollout }
	switch r.PostFormValue("do") {
	case "rotate":
		resp, err = web.Call(r, iapmeshv1.NewRotationServiceClient,
			iapmeshv1.RotationServiceClient.RequestKeyRotation, &iapmeshv1.RequestKeyRotationRequest{Key: k.ID})
		if err == nil { // the key's page shows the rotation's progress instead of a rollout
			r.AwaitRevision(state.RevisionOf(resp.GetRollout().GetRevision()))
			return "/keys/" + k.ID, nil
		}
	case "suspend":
		suspended, failed := web.Call(r, iapmeshv1.NewKeyServiceClient, iapmeshv1.KeyServiceClient.SuspendKey,
			&iapmeshv1.SuspendKeyRequest{Key: ref})
		resp, err = suspended, cmp.Or(failed, requireWholeName(r, suspended, keyring.KeySuspended))
	case "resume":
		resp, err = web.Call(r, iapmeshv1.NewKeyServiceClient, iapmeshv1.KeyServiceClient.ResumeKey,
			&iapmeshv1.ResumeKeyRequest{Key: ref})
	default:
		return "", web.ErrUnknownAction
	}
	return web.RolloutURL("/keys/"+k.ID, resp.GetRollout()), err
}

// cascades lists what revoking a key can do to its nodes, from least to most severe.
var cascades = []cascade{ // read-only
	{iapmeshv1.Cascade_CASCADE_KEEP, "keep", "Keep its nodes",
		"Choose this if you only want to prevent further use of the key."},
	{iapmeshv1.Cascade_CASCADE_QUARANTINE, "quarantine", "Quarantine its nodes",
		"Choose this if the key may have leaked. Inspect each machine, then release its node."},
	{iapmeshv1.Cascade_CASCADE_KILL, "revoke", "Revoke its nodes, too",
		"Choose this if the machines are compromised. Each one must be set up again."},
}

type cascade struct {
	cascade          iapmeshv1.Cascade
	verb, title, why string
}

func confirmRevokeKey(r *web.Request) (*web.Page, error) {
	r.NeedsLeader = true
	ref := r.PathValue("key")
	covered, err := keyname.Covered(r.View.Keyring.Keys, ref, r.Now())
	if err != nil {
		return nil, err
	}
	k := covered[0]

	var unrevoked []string
	for _, c := range covered {
		if c.State != keyring.KeyRevoked {
			unrevoked = append(unrevoked, c.ID)
		}
	}
	which := "the key"
	if len(covered) > 1 && len(unrevoked) > 0 {
		which = ui.Count(len(unrevoked), "key") + " with this name: " + ui.List(unrevoked)
	}

	data := ui.Confirmation{URL: "/keys/" + ref + "/revoke", Reason: r.Reason(),
		Needs: r.RoleHint(keyring.Owner, "revoke keys"),
		Back:  ui.Cell{Text: "Cancel and go back to the key", Link: "/keys/" + k.ID}}
	for _, c := range cascades {
		preview, err := web.Call(r, iapmeshv1.NewKeyServiceClient, iapmeshv1.KeyServiceClient.RevokeKey,
			&iapmeshv1.RevokeKeyRequest{Key: ref, Cascade: c.cascade, DryRun: true})
		if len(unrevoked) == 0 &&
			(fault.Is(err, fault.Conflict) || len(preview.GetBlast().GetNodes()) == 0) {
			continue
		}
		if err != nil {
			return nil, err
		}

		var names []string
		for _, n := range preview.Blast.GetNodes() {
			names = append(names, n.Node.Name)
		}

		choice := ui.Choice{Title: c.title, Description: c.why, Effects: effectsOf(r, preview.Blast)}
		button := ui.Action{Do: c.verb, Class: ui.ConfirmButton, Text: "Revoke " + k.Name}
		switch {
		case preview.Blast.GetRefusal() != "":
		case len(names) > 0:
			button.Text += ", " + c.verb + " " + ui.Count(len(names), "node")
			choice.Effects = append(choice.Effects,
				ui.Cell{Text: ui.List(names) + ui.Plural(len(names), " stops.", " stop.")})
			choice.Effects = slices.Concat(choice.Effects, secretsToReplace(preview.Blast),
				exportLosses(preview.Blast))
		case k.Service != "" && c.cascade == iapmeshv1.Cascade_CASCADE_KEEP:
			choice = ui.Choice{Title: "The service " + k.Service + " loses this key",
				Description: "The service will need a new key.",
				Effects:     []ui.Cell{{State: ui.Bad, Text: "Its calls with this key are refused."}}}
		case c.cascade == iapmeshv1.Cascade_CASCADE_KEEP:
			button.Text += ", keep its nodes"
		case len(preview.Blast.GetSigningKeys()) == 0:
			continue // same effect as the first choice
		}

		if data.Needs == "" && preview.Blast.GetRefusal() == "" {
			choice.Button = &button
		}
		data.Choices = append(data.Choices, choice)
	}

	return &web.Page{Section: "Keys", Title: "Revoke the key " + k.Name, Data: data,
		Heading: "Revoke the key " + k.Name + " permanently?",
		Lead:    "Nothing has been changed yet. Once you confirm, no one can use " + which + ".",
		Command: "iapmesh revoke key " + ref + " --cascade quarantine --dry-run"}, nil
}

func revokeKey(r *web.Request) (string, error) {
	at := slices.IndexFunc(cascades, func(c cascade) bool { return c.verb == r.PostFormValue("do") })
	if at < 0 {
		return "", web.ErrUnknownAction
	}
	resp, err := web.Call(r, iapmeshv1.NewKeyServiceClient, iapmeshv1.KeyServiceClient.RevokeKey,
		&iapmeshv1.RevokeKeyRequest{Key: r.PathValue("key"), Cascade: cascades[at].cascade, Reason: r.Reason()})
	if fault.Is(err, fault.Unavailable) && cascadeHasBegun(r, cascades[at].cascade) {
		return "", web.PartialError{Err: err, Done: "The key is revoked, and the leader continues to stop its " +
			"nodes. The overview shows a warning if it cannot."}
	}
	return web.RolloutURL("/keys/"+resp.GetKey().GetId(), resp.GetRollout()),
		cmp.Or(err, requireWholeName(r, resp, keyring.KeyRevoked))
}

// cascadeHasBegun reports whether c is a cascade that stops nodes, and this node's view already shows the
// request's key as revoked with c.
func cascadeHasBegun(r *web.Request, c iapmeshv1.Cascade) bool {
	k, err := r.Views.Load().Keyring.FindKey(r.PathValue("key"))
	return err == nil && c != iapmeshv1.Cascade_CASCADE_KEEP && k.Cascade == state.CascadeOf(c)
}

// keysAnswer is the leader's response to a key revocation or suspension.
type keysAnswer interface {
	GetKey() *iapmeshv1.ProvisioningKey
	GetKeys() []*iapmeshv1.ProvisioningKey
}

// requireWholeName checks that an action on a key name has covered all keys with that name. It returns an
// error if a leader from an older release left some of them usable.
func requireWholeName(r *web.Request, resp keysAnswer, wanted keyring.KeyState) error {
	if len(resp.GetKeys()) > 0 {
		return nil
	}
	covered, _ := keyname.Covered(r.View.Keyring.Keys, r.PathValue("key"), r.Now())
	return keyname.Missed(covered, resp.GetKey().GetId(), wanted, r.Now())
}

func showSessionKeys(r *web.Request) (*web.Page, error) {
	f, now := &ui.Progress{ID: "rotation"}, r.Now()
	for _, n := range r.View.Keyring.NodesByRegion() {
		if !n.Trusted() || !n.HasRole(keyring.RoleProxy) {
			continue
		}
		switch k, s := r.View.Keyring.ActiveSessionKey(n.ID), r.NodeStatus(n); {
		case k != nil && !k.RotateRequested:
			f.Add(n, ui.NodeDone, "Signing since "+ui.ExactTime(k.ActiveAt, now))
		case web.IsResponding(n, s) || r.NoLeader:
			f.Add(n, ui.NodeWaiting, "Generating a new key")
		default:
			f.Add(n, ui.NodeLate, ui.NoResponse(s.GetReportedAt(), now))
			f.Advice = "An unresponsive proxy generates its new key when it reconnects."
		}
	}

	heading := "Each proxy signs sessions with its own key"
	f.Heading = fmt.Sprintf("%d of %s %s with the newest key", f.Done, ui.Count(f.All, "proxy"),
		ui.Plural(f.Done, "signs", "sign"))
	if f.Done < f.All {
		heading = "The session keys are being rotated"
	}

	data := struct {
		Rotation *ui.Progress
		Action   *ui.Action
		Needs    string
	}{Rotation: f, Needs: r.RoleHint(keyring.Operator, "rotate keys")}
	if r.HasRole(keyring.Operator) {
		data.Action = &ui.Action{URL: "/session-keys", Do: "rotate",
			Text: "Rotate the keys of " + ui.Count(f.All, "proxy") + " now",
			Note: "A new key starts signing once every live node can verify it. No one is signed out."}
	}

	return &web.Page{Section: "Keys", Title: "Session keys", Heading: heading, Live: true, Data: data,
		Lead: "The mesh rotates these keys automatically every " +
			ui.Duration(time.Duration(r.View.Config.Settings.SessionKeyRotation)) + ".",
		Command: "iapmesh rotate session-keys --kind session --wait"}, nil
}

func rotateSessionKeys(r *web.Request) (string, error) {
	resp, err := web.Call(r, iapmeshv1.NewKeyServiceClient, iapmeshv1.KeyServiceClient.RotateSigningKeys,
		&iapmeshv1.RotateSigningKeysRequest{Kind: iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SESSION})
	if err == nil {
		r.AwaitRevision(state.RevisionOf(resp.Rollout.GetRevision()))
	}
	return "/session-keys", err
}
