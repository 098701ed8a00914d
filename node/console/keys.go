package console

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/keyname"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// keyState says in a word or two how a key is, and whether somebody can use it now.
func keyState(k *keyring.Key, now time.Time) (state cell, works bool) {
	swept, _ := keyring.SweepKey(*k, now) // the leader notes an expiry only after a while
	switch swept.State {
	case keyring.KeyActive:
		return cell{State: good, Text: "works"}, true
	case keyring.KeyRetiring:
		return cell{State: off, Text: "retiring"}, true
	case keyring.KeySuspended:
		return cell{State: warning, Text: "suspended"}, false
	case keyring.KeyExhausted:
		return cell{State: off, Text: "used up"}, false
	}
	if k.AwaitsApproval() {
		return cell{State: warning, Text: "awaiting approval"}, false
	}
	return cell{State: off, Text: string(swept.State)}, false
}

// scopeText says whom a key lets in.
func scopeText(k *keyring.Key) string {
	who := "the service " + k.Service
	if k.Service == "" {
		var roles []string
		for _, r := range k.Grants {
			roles = append(roles, roleWords[r].many)
		}
		who = list(roles)
	}
	if k.Private {
		who = "private " + who
	}
	return who + ", in " + cmp.Or(list(k.Regions), "any region")
}

func usesText(k *keyring.Key) string {
	switch {
	case k.Service != "":
		return "not counted"
	case k.MaxUses == 0:
		return count(k.Uses, "time") + ", no limit"
	}
	return number(k.Uses) + " of " + count(k.MaxUses, "time")
}

// worksUntil is when a key ends at the latest, or has ended.
func worksUntil(k *keyring.Key) time.Time {
	until := k.ExpiresAt
	for _, t := range []time.Time{k.GraceUntil, k.RevokedAt} {
		if !t.IsZero() && t.Before(until) {
			until = t
		}
	}
	return until
}

func (v *visit) keys() (*screen, error) {
	now, all := v.cfg.Now(), v.r.URL.Query().Has("all")
	failing, bound := map[string]bool{}, map[string]int{}
	for _, w := range v.status().Warnings {
		if w.Kind == iapmeshv1.WarningKind_WARNING_KIND_KEY_ROTATION ||
			w.Kind == iapmeshv1.WarningKind_WARNING_KIND_JOIN_KEY {
			failing[w.Subject] = true
		}
	}
	for _, n := range v.view.Keyring.Nodes {
		if !gone(n) {
			bound[n.BoundKey]++
		}
	}
	stateOf := func(k *keyring.Key) (cell, bool) {
		state, works := keyState(k, now)
		if failing[k.ID] && k.State != keyring.KeySuspended {
			state = cell{State: warning, Text: "needs a successor"}
		}
		return state, works
	}
	rank := func(k *keyring.Key) int {
		state, _ := stateOf(k)
		return slices.Index([]string{warning, good, off}, state.State)
	}
	t := &table{ID: "keys", Empty: "No keys are in use.",
		Columns: []string{"Key", "State", "Admits", "Used", "Valid until", "#Nodes"}}
	working, hidden := 0, 0
	for _, k := range slices.SortedFunc(maps.Values(v.view.Keyring.Keys), func(a, b *keyring.Key) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)), b.CreatedAt.Compare(a.CreatedAt), cmp.Compare(a.ID, b.ID))
	}) {
		state, works := stateOf(k)
		over := !works && state.State == off
		if over && !all && bound[k.ID] == 0 && now.Sub(worksUntil(k)) > 24*time.Hour {
			hidden++
			continue
		}
		name, until := cell{Text: k.Name, Link: "/keys/" + k.ID}, cell{Text: when(worksUntil(k), now)}
		if works {
			working++
			until.Small = "in " + span(worksUntil(k).Sub(now))
		}
		if k.Scheduled() && k.Successor == "" && !over {
			name.Small = "rotated every " + span(k.RotateEvery) + " by " + v.nodeName(k.Rotator)
		}
		t.add(name, state, cell{Text: scopeText(k)}, cell{Text: usesText(k)}, until,
			cell{Text: number(bound[k.ID])}).Gone = over
	}
	t.Rows, t.Pages = pageOf(v, "skip", t.Rows)
	data := struct {
		Keys  *table
		Older string
	}{Keys: t}
	if hidden > 0 {
		data.Older = "Show " + count(hidden, "older key")
	}
	return &screen{Section: "Keys", Title: "Provisioning keys", Live: true, Data: data,
		Command: "iapmesh get keys",
		Heading: count(working, "provisioning key") + agree(working, " works", " work"),
		Lead: "A machine uses a provisioning key once, to join the mesh. A service uses its key " +
			"for every call."}, nil
}

type keyPage struct {
	Problems []problem
	Rotation *fill
	Tree     []branch
	Earlier  string // keys of the chain that are not shown
	Activity []cell
	AuditURL string
	Facts    []cell
	Actions  []action
	Needs    cell // why a button is missing; Small is the command that does it
}

// branch is a key of a rotation chain, and the nodes that joined with it.
type branch struct {
	Name, State cell
	Nodes       []leaf
	Pages       *pager
}

type leaf struct {
	Name, State   cell
	Region, Small string
}

func (v *visit) key() (*screen, error) {
	ref := v.r.PathValue("key")
	covered, err := keyname.Covered(v.view.Keyring.Keys, ref, v.cfg.Now())
	if err != nil {
		return nil, err
	}
	k := covered[0]

	now, chain := v.cfg.Now(), v.view.Keyring.Lineage(k.ID)
	state, works := keyState(k, now)
	data := keyPage{Problems: v.problemsOf(k.ID), Rotation: v.keyRotation(k), Activity: v.activity(chain),
		AuditURL: "/audit?from=24h&q=" + k.ID, Facts: v.keyFacts(k)}
	data.Tree, data.Earlier = v.tree(k, chain)
	data.Actions, data.Needs = v.keyActions(k, works)
	heading, lead := "The key "+k.Name+" is "+state.Text, "It was for "+scopeText(k)+"."
	if strings.HasPrefix(state.Text, "w") { // works
		heading = "The key " + k.Name + " " + state.Text
	}
	if works {
		lead = "It admits " + scopeText(k) + ", until " + when(worksUntil(k), now) + "."
	} else if state.State == warning {
		lead = "It is for " + scopeText(k) + ". It cannot currently be used."
	}
	return &screen{Section: "Keys", Title: "Key " + k.Name, Heading: heading, Lead: lead, Live: true, Data: data,
		Command: "iapmesh trace key " + k.ID}, nil
}

func (v *visit) keyFacts(k *keyring.Key) []cell {
	now := v.cfg.Now()
	facts := []cell{{Label: "Issued", Text: when(k.CreatedAt, now), Small: "by " + v.forPeople(k.CreatedBy)},
		{Label: "Used", Text: usesText(k)}}
	if rule := k.Token; rule != nil {
		facts = append(facts,
			cell{Label: "Requires a token from", Text: printable(rule.Issuer), Small: rule.TrustText()},
			cell{Label: "Required claims", Text: printable(rule.ClaimsText())},
			cell{Label: "Required audience", Text: rule.Audience, Code: true})
	}
	if k.Scheduled() {
		facts = append(facts, cell{Label: "Rotated", Text: "every " + span(k.RotateEvery),
			Small: "by " + v.nodeName(k.Rotator)})
	}
	if !k.RevokedAt.IsZero() {
		facts = append(facts, cell{Label: "Revoked", Text: when(k.RevokedAt, now),
			Small: "by " + v.forPeople(k.RevokedBy)})
	}
	if k.Reason != "" {
		facts = append(facts, cell{Label: "Reason", Text: printable(k.Reason)})
	}
	return append(facts, cell{Label: "Id", Text: k.ID, Code: true})
}

// tree shows what descends from a key and from those before and after it. Only the leader counts sessions.
func (v *visit) tree(asked *keyring.Key, chain []keyring.Branch) (tree []branch, notShown string) {
	sessions := map[string]*iapmeshv1.SessionCount{}
	resp, _ := ask(v, iapmeshv1.NewLineageServiceClient, iapmeshv1.LineageServiceClient.GetLineage,
		&iapmeshv1.GetLineageRequest{Key: asked.ID, Summary: true})
	for _, k := range resp.GetLineage().GetKeys() {
		for _, n := range k.Nodes {
			sessions[n.Node.Id] = n.Sessions
		}
	}
	for i, b := range chain {
		nodes := slices.Concat(b.Nodes, b.Rebound)
		if len(nodes) == 0 && b.Key != asked && i < len(chain)-1 { // a key that is rotated each day has hundreds
			continue
		}
		next := branch{Name: cell{Text: b.Key.Name + ", issued " + on(b.Key.CreatedAt, v.cfg.Now())}}
		if next.State, _ = keyState(b.Key, v.cfg.Now()); b.Key != asked {
			next.Name.Link = "/keys/" + b.Key.ID
		}
		nodes, next.Pages = pageOf(v, "skip-"+b.Key.ID, nodes)
		for _, n := range nodes {
			l := leaf{Name: cell{Text: n.Name, Link: "/nodes/" + n.ID}, Region: n.Region, State: v.nodeState(n)}
			if s := sessions[n.ID]; s.GetAtMost() > 0 {
				l.Small = capital(sessionsText(s)) + " in use started on this node"
			}
			next.Nodes = append(next.Nodes, l)
		}
		tree = append(tree, next)
	}
	if others := len(chain) - len(tree); others > 0 {
		notShown = "No node joined with " + count(others, "other key") + " in this rotation."
	}
	return tree, notShown
}

// keyRotation shows the nodes that move to a key's successor, from the request on until the key has retired.
func (v *visit) keyRotation(k *keyring.Key) *fill {
	next := v.view.Keyring.Keys[k.Successor]
	if !k.RotateRequested && (next == nil || k.State != keyring.KeyRetiring && k.State != keyring.KeyRetired) {
		return nil
	}
	f := &fill{ID: "rotation"}
	for _, n := range v.view.Keyring.NodesByRegion() {
		switch {
		case !n.Trusted():
		case n.BoundKey == k.ID:
			f.add(n, waiting, "Waiting")
		case next != nil && n.BoundKey == next.ID:
			f.add(n, filled, "Bound to the new key")
		}
	}
	switch {
	case next == nil:
		f.Heading = v.nodeName(k.Rotator) + " is generating the new key and storing its secret"
	case f.All == 0:
		f.Heading = "The key has a successor"
	default:
		f.Heading = fmt.Sprintf("The key has a successor: %d of %s %s bound to it", f.Done, count(f.All, "node"),
			agree(f.Done, "is", "are"))
	}
	return f
}

func (v *visit) keyActions(k *keyring.Key, works bool) (actions []action, needs cell) {
	path := "/keys/" + k.ID
	if !v.may(keyring.Operator) {
		return nil, cell{Text: v.needs(keyring.Operator, "suspend and rotate keys")}
	}
	if _, err := keyring.RequestKeyRotation(*k); err == nil {
		actions = append(actions, action{URL: path, Do: "rotate", Text: "Rotate this key now",
			Note: v.nodeName(k.Rotator) + " generates the next key, and nodes switch to it automatically. No one " +
				"is signed out."})
	} else if works && k.Successor == "" {
		needs = cell{Text: "No node rotates this key, and secrets are never generated in a browser. To " +
			"rotate it, run:",
			Small: "iapmesh rotate key " + k.Name + " --key-out FILE"}
	}
	if k.AwaitsApproval() {
		needs = cell{Text: "Another administrator can approve it with:", Small: "iapmesh approve key " + k.ID}
	}
	actions = append(actions, v.actionsToStopKey(k)...)
	if len(actions) == 0 {
		needs = cell{Text: "No actions are available. Revoking a key is permanent."}
	}
	return actions, needs
}

// actionsToStopKey returns the buttons that suspend, resume and revoke. On the page of a name's current key,
// they act on the name. On the page of another key, they act on that key alone.
func (v *visit) actionsToStopKey(k *keyring.Key) (actions []action) {
	now, users, path, scope := v.cfg.Now(), "new nodes", "/keys/"+k.Name, ""
	if k.Service != "" {
		users = "calls"
	}
	covered, _ := keyname.Covered(v.view.Keyring.Keys, k.Name, now)
	if len(covered) == 0 || covered[0].ID != k.ID {
		covered, path, scope = []*keyring.Key{k}, "/keys/"+k.ID, "Other keys with this name are not affected. "
	} else if len(covered) > 1 {
		scope = "This covers " + count(len(covered), "key") + " named " + k.Name + ". "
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
	for _, n := range v.view.Keyring.Nodes {
		hasNodes = hasNodes || !gone(n) && (ids[n.ProvisioningKey] || ids[n.BoundKey])
	}

	if suspended {
		actions = append(actions, action{URL: path, Do: "resume", Text: "Allow " + users + " again", Note: scope})
	}
	if suspendable {
		actions = append(actions, action{URL: path, Do: "suspend", Class: "quiet",
			Text: "Suspend: no " + users + " for now",
			Note: scope + "Nodes that have already joined keep running. You can undo this."})
	}
	revoke := action{URL: path + "/revoke", Class: dangerous, Text: "Revoke this key permanently…",
		Note: scope + "You can review the impact first."}
	if !unrevoked {
		revoke.Text = "Stop its nodes, too…"
	}
	if unrevoked || hasNodes {
		actions = append(actions, revoke)
	}
	return actions
}

func (v *visit) changeKey() (string, error) {
	ref := v.r.PathValue("key")
	covered, err := keyname.Covered(v.view.Keyring.Keys, ref, v.cfg.Now())
	if err != nil {
		return "", err
	}
	k := covered[0]

	var resp interface{ GetRollout() *iapmeshv1.Rollout }
	switch v.r.PostFormValue("do") {
	case "rotate":
		resp, err = ask(v, iapmeshv1.NewRotationServiceClient, iapmeshv1.RotationServiceClient.RequestKeyRotation,
			&iapmeshv1.RequestKeyRotationRequest{Key: k.ID})
		if err == nil { // the page shows how far the rotation is
			v.await(state.RevisionOf(resp.GetRollout().GetRevision()))
			return "/keys/" + k.ID, nil
		}
	case "suspend":
		suspended, failed := ask(v, iapmeshv1.NewKeyServiceClient, iapmeshv1.KeyServiceClient.SuspendKey,
			&iapmeshv1.SuspendKeyRequest{Key: ref})
		resp, err = suspended, cmp.Or(failed, v.requireWholeName(suspended, keyring.KeySuspended))
	case "resume":
		resp, err = ask(v, iapmeshv1.NewKeyServiceClient, iapmeshv1.KeyServiceClient.ResumeKey,
			&iapmeshv1.ResumeKeyRequest{Key: ref})
	default:
		return "", errNoSuchButton
	}
	return after("/keys/"+k.ID, resp.GetRollout()), err
}

// cascades are the ways to revoke a key, the mildest first.
func cascades() []cascade {
	return []cascade{
		{iapmeshv1.Cascade_CASCADE_KEEP, "keep", "Keep its nodes",
			"Choose this if you only want to prevent further use of the key."},
		{iapmeshv1.Cascade_CASCADE_QUARANTINE, "quarantine", "Quarantine its nodes",
			"Choose this if the key may have leaked. Inspect each machine, then release its node."},
		{iapmeshv1.Cascade_CASCADE_KILL, "revoke", "Revoke its nodes, too",
			"Choose this if the machines are compromised. Each one must be set up again."},
	}
}

type cascade struct {
	cascade          iapmeshv1.Cascade
	verb, title, why string
}

func (v *visit) waysToRevokeKey() (*screen, error) {
	v.needsLeader = true
	ref := v.r.PathValue("key")
	covered, err := keyname.Covered(v.view.Keyring.Keys, ref, v.cfg.Now())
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
		which = count(len(unrevoked), "key") + " with this name: " + list(unrevoked)
	}

	data := ways{URL: "/keys/" + ref + "/revoke", Reason: v.reason(),
		Back: cell{Text: "Cancel and go back to the key", Link: "/keys/" + k.ID}}
	if !v.may(keyring.Owner) {
		data.Needs = v.needs(keyring.Owner, "revoke keys")
	}
	for _, c := range cascades() {
		preview, err := ask(v, iapmeshv1.NewKeyServiceClient, iapmeshv1.KeyServiceClient.RevokeKey,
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
		w := way{Title: c.title, For: c.why, Effects: v.effectsOf(preview.Blast)}
		button := action{Do: c.verb, Class: final, Text: "Revoke " + k.Name}
		switch {
		case preview.Blast.GetRefusal() != "":
		case len(names) > 0:
			button.Text += ", " + c.verb + " " + count(len(names), "node")
			w.Effects = append(w.Effects, cell{Text: list(names) + agree(len(names), " stops.", " stop.")})
			w.Effects = append(w.Effects, secretsToReplace(preview.Blast)...)
		case k.Service != "" && c.cascade == iapmeshv1.Cascade_CASCADE_KEEP:
			w = way{Title: "The service " + k.Service + " loses this key", For: "The service will need a new key.",
				Effects: []cell{{State: bad, Text: "Its calls with this key are refused."}}}
		case c.cascade == iapmeshv1.Cascade_CASCADE_KEEP:
			button.Text += ", keep its nodes"
		case len(preview.Blast.GetSigningKeys()) == 0:
			continue // the same as the first way
		}
		if data.Needs == "" && preview.Blast.GetRefusal() == "" {
			w.Button = &button
		}
		data.Ways = append(data.Ways, w)
	}
	return &screen{Section: "Keys", Title: "Revoke the key " + k.Name, Data: data,
		Heading: "Revoke the key " + k.Name + " permanently?",
		Lead:    "Nothing has been changed yet. Once you confirm, no one can use " + which + ".",
		Command: "iapmesh revoke key " + ref + " --cascade quarantine --dry-run"}, nil
}

func (v *visit) revokeKey() (string, error) {
	at := slices.IndexFunc(cascades(), func(c cascade) bool { return c.verb == v.r.PostFormValue("do") })
	if at < 0 {
		return "", errNoSuchButton
	}
	resp, err := ask(v, iapmeshv1.NewKeyServiceClient, iapmeshv1.KeyServiceClient.RevokeKey,
		&iapmeshv1.RevokeKeyRequest{Key: v.r.PathValue("key"), Cascade: cascades()[at].cascade, Reason: v.reason()})
	return after("/keys/"+resp.GetKey().GetId(), resp.GetRollout()),
		cmp.Or(err, v.requireWholeName(resp, keyring.KeyRevoked))
}

// keysAnswer is the leader's answer to a revocation or a suspension.
type keysAnswer interface {
	GetKey() *iapmeshv1.ProvisioningKey
	GetKeys() []*iapmeshv1.ProvisioningKey
}

// requireWholeName fails if a leader of an older release has left keys of the name usable.
func (v *visit) requireWholeName(resp keysAnswer, wanted keyring.KeyState) error {
	if len(resp.GetKeys()) > 0 {
		return nil
	}
	covered, _ := keyname.Covered(v.view.Keyring.Keys, v.r.PathValue("key"), v.cfg.Now())
	return keyname.Missed(covered, resp.GetKey().GetId(), wanted, v.cfg.Now())
}

func (v *visit) sessionKeys() (*screen, error) {
	f, now := &fill{ID: "rotation"}, v.cfg.Now()
	for _, n := range v.view.Keyring.NodesByRegion() {
		if !n.Trusted() || !n.HasRole(keyring.RoleProxy) {
			continue
		}
		switch k, s := v.view.Keyring.ActiveSessionKey(n.ID), v.statusOf(n); {
		case k != nil && !k.RotateRequested:
			f.add(n, filled, "Signing since "+exactly(k.ActiveAt, now))
		case answers(n, s) || v.noLeader:
			f.add(n, waiting, "Generating a new key")
		default:
			f.add(n, late, noAnswer(s.GetReportedAt(), now))
			f.Advice = "An unresponsive proxy generates its new key when it reconnects."
		}
	}
	heading := "Each proxy signs sessions with its own key"
	f.Heading = fmt.Sprintf("%d of %s %s with the newest key", f.Done, count(f.All, "proxy"),
		agree(f.Done, "signs", "sign"))
	if f.Done < f.All {
		heading = "The session keys are being rotated"
	}
	data := struct {
		Rotation *fill
		Action   *action
		Needs    string
	}{Rotation: f}
	if v.may(keyring.Operator) {
		data.Action = &action{URL: "/session-keys", Do: "rotate",
			Text: "Rotate the keys of " + count(f.All, "proxy") + " now",
			Note: "A new key starts signing once every live node can verify it. No one is signed out."}
	} else {
		data.Needs = v.needs(keyring.Operator, "rotate keys")
	}
	return &screen{Section: "Keys", Title: "Session keys", Heading: heading, Live: true, Data: data,
		Lead: "The mesh rotates these keys automatically every " +
			span(time.Duration(v.view.Config.Settings.SessionKeyRotation)) + ".",
		Command: "iapmesh rotate session-keys --kind session --wait"}, nil
}

func (v *visit) rotateSessionKeys() (string, error) {
	resp, err := ask(v, iapmeshv1.NewKeyServiceClient, iapmeshv1.KeyServiceClient.RotateSigningKeys,
		&iapmeshv1.RotateSigningKeysRequest{Kind: iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SESSION})
	if err == nil {
		v.await(state.RevisionOf(resp.Rollout.GetRevision()))
	}
	return "/session-keys", err
}
