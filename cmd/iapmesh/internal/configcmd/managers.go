package configcmd

import (
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	"github.com/iapmesh/iapmesh/node/resource/skew"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxListed is the number of kept resources above which pruning prints counts instead of names.
const maxListed = 5

// storedConfig holds the current configuration and records who manages its resources.
type storedConfig struct {
	resources []*iapmeshv1.Resource
	owned     map[string]bool // by kind/name: whether the manifest records an owner
	writers   *iapmeshv1.ResourceWriters

	// compiled returns the compiled configuration, or an empty one if this version cannot compile the
	// resources.
	compiled func() *resource.Configuration
}

func newStoredConfig(inForce *iapmeshv1.GetResourcesResponse) *storedConfig {
	s := &storedConfig{resources: inForce.Resources, owned: map[string]bool{}, writers: inForce.Writers}
	for _, e := range inForce.Manifest.GetEntries() {
		s.owned[e.Kind+"/"+e.Name] = e.Owner != ""
	}

	s.compiled = sync.OnceValue(func() *resource.Configuration {
		var all skew.Resources
		for _, r := range s.resources {
			all.Add(skew.Decode(r))
		}

		config, err := all.Compile(nil, skew.Regions(nil, all.Docs))
		if err != nil {
			return new(resource.Configuration)
		}
		return config
	})
	return s
}

// provenance returns the record of who has written a resource, or nil if there is none.
func (s *storedConfig) provenance(r *iapmeshv1.Resource) *iapmeshv1.ResourceProvenance {
	return s.writers.GetProvenance()[refOf(r)]
}

// manager returns the name of the tool that manages a resource, or "" if the resource may be pruned. The
// owner in the manifest takes precedence. For resources without an owner, as after a restore, it uses the
// history and the source.
func (s *storedConfig) manager(r *iapmeshv1.Resource) string {
	switch p := s.provenance(r); {
	case s.owned[refOf(r)], p.GetTerraform(), r.Source == confighistory.TerraformSource:
		return "Terraform"
	case p.GetIngressController() != "":
		return "the Ingress controller (" + p.IngressController + ")"
	}
	return ""
}

// keptResource is a resource that is not in the files, but belongs to another writer.
type keptResource struct {
	ref        string
	reason     string // completes the phrase "because it is"
	handedOver bool   // whether the resource was once applied from these files
}

// keepFor records that a resource is kept because another manager owns it.
func (a *applyRun) keepFor(c *cli.Context, stored *storedConfig, r *iapmeshv1.Resource, manager string) {
	_, byCaller := slices.BinarySearch(stored.writers.GetAppliedByCaller(), refOf(r))
	kept := keptResource{ref: refOf(r), reason: "managed by " + manager}
	if byCaller && a.appliedBy == "" || slices.Contains(stored.provenance(r).GetAppliedBy(), a.applier(c)) {
		kept.reason, kept.handedOver = "now "+kept.reason, true
	}
	a.kept = append(a.kept, kept)
}

// listKept prints the kept resources, with one line for each reason. Handed-over resources are counted
// separately, so that they are still listed by name when other writers have many resources.
func (a *applyRun) listKept(c *cli.Context) {
	for _, handedOver := range []bool{true, false} {
		byReason, total := map[string][]string{}, 0
		for _, k := range a.kept {
			if k.handedOver == handedOver {
				byReason[k.reason] = append(byReason[k.reason], k.ref)
				total++
			}
		}

		for _, reason := range slices.Sorted(maps.Keys(byReason)) {
			refs, subject := byReason[reason], "it is"
			if len(refs) > 1 {
				subject = "they are"
			}

			what, hint := strings.Join(refs, ", "), ""
			if total > maxListed && !c.Wide {
				what, hint = phrase.Count(len(refs), "resource"), " (use -o wide for names)"
			}
			c.Note("%s keeps %s because %s %s%s", a.pruneFlag(), what, subject, reason, hint)
		}
	}
}
