package mesh

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// pagedHistory is a fake change history. It pages like the leader, but lists only one resource of each
// change.
type pagedHistory struct {
	changes []*iapmeshv1.ConfigChange // oldest first
	pages   int
}

func routeName(ingress string) string { return "shop.k8s." + ingress + "." + strings.Repeat("0", 23) }

func (h *pagedHistory) add(by string, ingresses ...string) {
	change := &iapmeshv1.ConfigChange{By: by, ResourceCount: uint32(len(ingresses)),
		Revision: &iapmeshv1.Revision{Epoch: 1, Index: uint64(len(h.changes) + 1)}}
	for _, name := range ingresses {
		change.Resources = append(change.Resources,
			&iapmeshv1.ChangedResource{Kind: "Route", Name: routeName(name), HashAfter: []byte{1}})
	}
	h.changes = append(h.changes, change)
}

func (h *pagedHistory) listChanges(
	_ context.Context, req *iapmeshv1.ListConfigChangesRequest,
) (*iapmeshv1.ListConfigChangesResponse, error) {
	h.pages++
	page := new(iapmeshv1.ListConfigChangesResponse)
	for _, c := range slices.Backward(h.changes) {
		if len(page.Changes) == int(req.PageSize) {
			page.NextBefore = page.Changes[req.PageSize-1].Revision
			break
		}
		if req.Before == nil || c.Revision.Index < req.Before.Index {
			page.Changes = append(page.Changes, &iapmeshv1.ConfigChange{By: c.By, Revision: c.Revision,
				Resources: c.Resources[:1], ResourceCount: c.ResourceCount})
		}
	}
	return page, nil
}

func (h *pagedHistory) getChange(_ context.Context, at *iapmeshv1.Revision) (*iapmeshv1.ConfigChange, error) {
	return h.changes[at.Index-1], nil
}

// stateWith returns a zone with these editors, and a route for each of the Ingresses a to e.
func stateWith(editors string) State {
	text := `{kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com}
---
{kind: Zone, name: shop, editors: {groups: [` + editors + `], hosts: ["*.shop.example.com"]}}`
	for _, name := range []string{"new", "old", "retired"} {
		text += fmt.Sprintf("\n---\n{kind: Service, name: %s, groups: [%[1]s], tokens: [{admin_only: true, "+
			"issuer: 'https://%[1]s.example.com', claims: {sub: a}}]}", name)
	}
	for _, name := range []string{"a", "b", "c", "d", "e"} {
		text += fmt.Sprintf("\n---\n{kind: Route, name: %s, zone: shop, hosts: [%s.shop.example.com], "+
			"answer: {status: 404}}", routeName(name), name)
	}

	docs := must.Get(resource.Parse("mesh.yaml", []byte(text)))
	return State{Config: must.Get(resource.Compile(docs, nil)), Zones: []string{"shop"}}
}

func TestOtherWritersAreFoundInChangeHistory(t *testing.T) {
	t.Parallel()
	var w writers
	h := new(pagedHistory)
	expect := func(state State, pages int, ingresses ...string) {
		t.Helper()
		want := map[string]string{}
		for _, name := range ingresses {
			want[routeName(name)] = "old"
		}

		h.pages = 0
		if got := must.Get(w.others(t.Context(), h, state, "new")); !maps.Equal(got, want) || h.pages != pages {
			t.Errorf("other writers = %v from %d pages, want %v from %d", got, h.pages, want, pages)
		}
	}

	// The history does not reach back to the change that created e.
	h.add("service/old", "a", "b", "c", "d")
	h.add("service/retired", "d")
	for range 300 {
		h.add("service/new", "c")
	}
	h.add("admin/ana", "a")
	h.add("", "a", "c") // a restore
	both := stateWith("service/new, service/old")
	expect(both, 3, "a", "b")
	expect(both, 1, "a", "b")

	t.Log("later changes count, even if they leave the configuration as it was")
	h.add("service/old", "c")
	h.add("service/new", "a")
	h.add("admin/ana", "b")
	expect(both, 2, "b", "c")

	t.Log("a zone without another editor needs no history")
	expect(stateWith("service/new"), 0)
}
