package meshpages

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// keyState returns a key's state, and whether the key can be used now.
func keyState(k *keyring.Key, now time.Time) (state ui.Cell, works bool) {
	swept, _ := keyring.SweepKey(*k, now) // the leader may not have recorded the expiry yet
	switch swept.State {
	case keyring.KeyActive:
		return ui.Cell{State: ui.OK, Text: "active"}, true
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
		Columns: []string{"Key", "State", "Admits", "Regions", "Used", "Valid until", "#Nodes"}}
	hidden := 0
	for _, k := range slices.SortedFunc(maps.Values(r.View.Keyring.Keys), func(a, b *keyring.Key) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)), b.CreatedAt.Compare(a.CreatedAt), cmp.Compare(a.ID, b.ID))
	}) {
		state, works := stateOf(k)
		ended := !works && state.State == ui.Off
		if ended && !all && bound[k.ID] == 0 && now.Sub(worksUntil(k)) > 24*time.Hour {
			hidden++
			continue
		}

		until := ui.Cell{Text: ui.Time(worksUntil(k), now)}
		if works {
			until.Small = "in " + ui.Duration(worksUntil(k).Sub(now))
		}
		if k.Scheduled() && k.Successor == "" && !ended {
			state.Small = "rotated every " + ui.Duration(k.RotateEvery) + " by " + r.NodeName(k.Rotator)
		}

		admits := ui.Cell{Badges: roleBadges(k.Grants, k.Private)}
		if k.Service != "" {
			admits.Text = "the service " + k.Service
		}
		nodes := ui.Cell{Text: ui.Number(bound[k.ID])}
		if bound[k.ID] > 0 {
			nodes.Link = "/nodes?q=" + k.ID
		}
		t.Add(ui.Cell{Text: k.Name, Link: "/keys/" + k.ID, Small: k.ID}, state, admits,
			ui.Cell{Text: cmp.Or(ui.List(k.Regions), "any")}, ui.Cell{Text: usesText(k)}, until, nodes).Gone = ended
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
		Command: "iapmesh get keys", Heading: "Provisioning keys",
		Lead: "A node needs a key only to join, and keeps running after the key expires or is used up. " +
			"A service uses its key for every call."}, nil
}
