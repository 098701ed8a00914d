package configcmd

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const callerName = "admin/ana"

// pruneFixture holds a leader's response to GetResources and the files that the caller applies.
type pruneFixture struct {
	t       *testing.T
	inForce *iapmeshv1.GetResourcesResponse
	files   []*iapmeshv1.Resource
	wide    bool
}

func newPruneFixture(t *testing.T) *pruneFixture {
	f := &pruneFixture{t: t, inForce: &iapmeshv1.GetResourcesResponse{Manifest: new(iapmeshv1.Manifest),
		Writers: &iapmeshv1.ResourceWriters{Services: map[string]string{},
			Provenance: map[string]*iapmeshv1.ResourceProvenance{}}}}
	f.add(routeIn("", "home"), "applied", "in-files")
	f.add("{kind: Zone, name: shop, editors: {groups: [], hosts: ['*.shop.example.com']}}",
		"applied", "in-files")
	return f
}

func routeIn(zone, name string) string {
	host := strings.TrimPrefix(name, zone+".") + "." + strings.TrimPrefix(zone+".example.com", ".")
	return fmt.Sprintf("{kind: Route, name: %s, zone: %q, hosts: [%s], answer: {status: 200}}", name, zone, host)
}

func forbidPolicy(name, rest string) string {
	return fmt.Sprintf("{kind: Policy, name: %s, cedar: %q}", name,
		fmt.Sprintf("@id(%q) forbid (principal, action, resource %s;", name, rest))
}

func (f *pruneFixture) parse(yaml string) *iapmeshv1.Resource {
	d := must.Get(resource.Parse("mesh.yaml", []byte(yaml)))[0]
	return &iapmeshv1.Resource{Kind: d.Ref().Kind, Name: d.Ref().Name, Spec: d.JSON, Source: d.Source}
}

// add stores a resource. Each trait describes its history or ownership, such as "applied" if the caller
// applied it earlier.
func (f *pruneFixture) add(yaml string, traits ...string) {
	r, p, w := f.parse(yaml), &iapmeshv1.ResourceProvenance{Complete: true}, f.inForce.Writers
	entry := &iapmeshv1.ManifestEntry{Kind: r.Kind, Name: r.Name}
	for _, trait := range traits {
		switch trait {
		case "applied":
			p.AppliedBy = append(p.AppliedBy, callerName)
		case "in-files":
			f.files = append(f.files, r)
		case "owner":
			entry.Owner = "state"
		case "source":
			r.Source = "terraform"
		case "claimed":
			p.Terraform = true
		case "ingress":
			p.IngressController = "service/ingress"
		case "pipeline":
			p.AppliedBy, w.Services[refOf(r)] = append(p.AppliedBy, "service/other"), "service/other"
		case "shared":
			p.SharedWith = "service/other"
		case "gap":
			p.Complete = false
		case "unreadable":
			r.Spec = append([]byte(`{"planet":"mars",`), r.Spec[1:]...)
		default:
			f.t.Fatalf("unknown trait %q", trait)
		}
	}

	if slices.Contains(p.AppliedBy, callerName) && w.Services[refOf(r)] == "" {
		w.AppliedByCaller = slices.Sorted(slices.Values(append(w.AppliedByCaller, refOf(r))))
	}
	w.Provenance[refOf(r)] = p
	f.inForce.Resources = append(f.inForce.Resources, r)
	f.inForce.Manifest.Entries = append(f.inForce.Manifest.Entries, entry)
}

// plan returns the resources that the given prune flag deletes, and the notes that it prints on stderr.
func (f *pruneFixture) plan(flag string) (deleted []string, notes string) {
	var stderr strings.Builder
	c := &cli.Context{Profile: &profile.Profile{Name: callerName}, Stderr: &stderr, Wide: f.wide}
	a := &applyRun{prune: flag == "--prune", pruneApplied: flag == "--prune-applied",
		req: &iapmeshv1.ApplyRequest{Resources: f.files}}

	stored := newStoredConfig(f.inForce)
	must.Do(f.t, a.addPruned(f.t.Context(), c, stored, a.pruneScope(c, stored)))
	return slices.Sorted(slices.Values(a.req.Delete)), stderr.String()
}

func TestPruneKeepsForbidPoliciesOfKeptRoute(t *testing.T) {
	t.Parallel()
	both, onlyApplied := []string{"--prune", "--prune-applied"}, []string{"--prune-applied"}
	for reason, flags := range map[string][]string{
		"applied owner": both, "applied source": both, "applied claimed": both, "applied ingress": both,
		"applied unreadable": both, "applied pipeline": onlyApplied, "applied shared": onlyApplied,
		"gap": onlyApplied, "applied": {"--prune"}, // the zone has editors
	} {
		for _, scope := range []string{
			`== Route::"shop.hr")`, `in Zone::"shop")`, `) when { context.http.under.contains("/admin") }`,
			`) when { resource in [Route::"shop.hr", Route::"home"] }`,
		} {
			f := newPruneFixture(t)
			f.add(routeIn("shop", "shop.hr"), strings.Fields(reason)...)
			f.add(forbidPolicy("guard", scope), "applied")
			f.add(forbidPolicy("other", `== Route::"home")`), "applied")

			for _, flag := range flags {
				deleted, notes := f.plan(flag)
				if !slices.Equal(deleted, []string{"Policy/other"}) ||
					!strings.Contains(notes, "keeps Policy/guard because it has a forbid on Route/shop.hr") {
					t.Errorf("%s, route traits %q, policy scope %s: deleted %q, want only Policy/other and a note that Policy/guard is kept:\n%s",
						flag, reason, scope, deleted, notes)
				}
			}
		}
	}
}

func TestPruneDeletesForbidPoliciesThatNoRemainingRouteNeeds(t *testing.T) {
	t.Parallel()
	f := newPruneFixture(t)
	f.add(routeIn("shop", "shop.web"), "pipeline")
	f.add(routeIn("", "infra"), "owner")
	f.add(forbidPolicy("on-zone", `in Zone::"shop")`), "applied")
	f.add(forbidPolicy("on-all", `) when { context.http.under.contains("/admin") }`), "applied")

	f.add(routeIn("", "old"), "applied")
	f.add(forbidPolicy("on-old", `== Route::"old")`), "applied")

	// The files rename this Policy.
	moved := forbidPolicy("on-infra", `== Route::"infra")`)
	f.add(moved, "applied")
	f.files = append(f.files, f.parse(strings.Replace(moved, "on-infra", "renamed", 1)))
	f.add(strings.Replace(forbidPolicy("permit", `== Route::"infra")`), "forbid", "permit", 1), "applied")

	want := []string{"Policy/on-all", "Policy/on-infra", "Policy/on-old", "Policy/on-zone", "Policy/permit",
		"Route/old"}
	for _, flag := range []string{"--prune", "--prune-applied"} {
		if deleted, notes := f.plan(flag); !slices.Equal(deleted, want) {
			t.Errorf("%s deletes %q, want %q:\n%s", flag, deleted, want, notes)
		}
	}

	f.inForce.Writers.Provenance = nil
	if deleted, _ := f.plan("--prune"); slices.Contains(deleted, "Policy/on-zone") || !slices.Contains(deleted, "Route/old") {
		t.Errorf("without provenance, --prune deletes %q, want Route/old deleted and Policy/on-zone kept", deleted)
	}
}

func TestPruneKeepsResourcesReferencedByKeptForbidPolicy(t *testing.T) {
	t.Parallel()
	f := newPruneFixture(t)
	f.add(routeIn("", "hr"), "applied", "owner")
	f.add(forbidPolicy("guard", `) when { resource in [Route::"hr", Route::"old"] } // Route::"gone"`+"\n"+
		`unless { principal == Service::"bot" || principal in Group::"service/jobs" }`), "applied")
	f.add(forbidPolicy("on-zone", `in Zone::"inner")`), "applied")
	for _, yaml := range []string{routeIn("inner", "old"), routeIn("", "gone"), "{kind: Zone, name: outer}",
		"{kind: Zone, name: inner, parents: [outer]}", "{kind: Zone, name: hr}", "{kind: Service, name: bot}",
		"{kind: Service, name: cron, groups: [jobs]}"} {
		f.add(yaml, "applied")
	}

	for _, flag := range []string{"--prune", "--prune-applied"} {
		deleted, notes := f.plan(flag)
		if !slices.Equal(deleted, []string{"Route/gone", "Zone/hr"}) ||
			!strings.Contains(notes, "warning: "+flag+" keeps Route/old because Policy/guard") {
			t.Errorf("%s deletes %q, want Route/gone and Zone/hr, with a warning that Route/old is kept:\n%s",
				flag, deleted, notes)
		}
	}
}

func TestPruneWarnsAboutOwnersLeftoverRoutesInDelegatedZone(t *testing.T) {
	t.Parallel()
	f := newPruneFixture(t)
	ownersOnly := func(name string) string {
		return strings.Replace(routeIn("shop", name), "{", "{sensitivity: 3, ", 1)
	}
	f.add(ownersOnly("shop.locked"))
	f.add(routeIn("shop", "unprefixed"))
	f.add(routeIn("shop", "shop.removed"), "applied")
	f.add(ownersOnly("shop.current"), "applied", "in-files")
	f.add(ownersOnly("shop.terraform"), "owner")
	f.add(routeIn("shop", "shop.team"), "pipeline")
	f.add(routeIn("shop", "shop.handed-over"), "applied", "pipeline")

	deleted, notes := f.plan("--prune")
	for _, name := range []string{"shop.locked", "unprefixed", "shop.removed"} {
		if !strings.Contains(notes, "warning: Route/"+name+" is not in the files") {
			t.Errorf("no warning says that Route/%s is not in the files, want one", name)
		}
	}
	if len(deleted) > 0 || strings.Count(notes, "warning:") != 3 {
		t.Errorf("--prune deletes %q, want no deletions and 3 warnings:\n%s", deleted, notes)
	}
}

func TestPruneCountsOtherWritersResourcesAndListsOwnerChanges(t *testing.T) {
	t.Parallel()
	f := newPruneFixture(t)
	f.add(routeIn("", "imported"), "applied", "owner")
	f.add(routeIn("", "moved"), "applied", "pipeline")
	for i := range maxListed {
		f.add(routeIn("", fmt.Sprint("infra", i)), "owner")
		f.add(routeIn("", fmt.Sprint("team", i)), "pipeline")
	}

	const want = `--prune-applied keeps Route/imported because it is now managed by Terraform
--prune-applied keeps Route/moved because it is now managed by service/other
--prune-applied keeps 5 resources because they are managed by Terraform (use -o wide for names)
--prune-applied keeps 5 resources because they are managed by service/other (use -o wide for names)
`
	if _, notes := f.plan("--prune-applied"); notes != want {
		t.Errorf("--prune-applied notes:\n%swant:\n%s", notes, want)
	}

	f.wide = true
	if _, notes := f.plan("--prune-applied"); !strings.Contains(notes, "Route/team3, Route/team4") {
		t.Errorf("notes with -o wide do not name Route/team3 and Route/team4:\n%s", notes)
	}
}

// keptByRelease06 reports whether release 0.6 keeps a resource with these traits when pruning. It does not
// cover requirements that were added in the console.
func keptByRelease06(flag string, traits []string, inDelegatedZone bool) bool {
	has := func(trait string) bool { return slices.Contains(traits, trait) }
	switch {
	case has("in-files"), has("owner"), has("source"), has("unreadable"):
		return true
	case flag == "--prune":
		return inDelegatedZone
	}
	return !has("applied") || has("pipeline")
}

func TestPruneDeletesNothingThatRelease06Keeps(t *testing.T) {
	t.Parallel()
	all := []string{"applied", "in-files", "owner", "source", "claimed", "ingress", "pipeline", "shared", "gap",
		"unreadable"}

	f := newPruneFixture(t)
	traitsOf := map[string][]string{}
	for combination := range 1 << len(all) {
		var traits []string
		for i, trait := range all {
			if combination>>i&1 == 1 {
				traits = append(traits, trait)
			}
		}

		name := fmt.Sprint("r", combination)
		f.add(routeIn("", name), traits...)
		f.add(routeIn("shop", "shop."+name), traits...)
		f.add("{kind: Zone, name: "+name+"}", traits...)
		traitsOf[name] = traits
	}

	for _, flag := range []string{"--prune", "--prune-applied"} {
		deleted, _ := f.plan(flag)
		if len(deleted) == 0 {
			t.Errorf("%s deletes nothing, want some deletions", flag)
		}

		for _, ref := range deleted {
			_, name, _ := strings.Cut(ref, "/")
			name, inDelegatedZone := strings.CutPrefix(name, "shop.")
			if keptByRelease06(flag, traitsOf[name], inDelegatedZone) {
				t.Errorf("%s deletes %s (traits %q), but release 0.6 keeps it", flag, ref, traitsOf[name])
			}
		}
	}
}
