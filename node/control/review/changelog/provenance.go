package changelog

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// ingressInfix is in the name of every route that the Ingress controller writes.
const ingressInfix = ".k8s."

// provenance records who has managed a resource, according to the writes that a tracker has seen.
type provenance struct {
	appliedBy []string // the writers that applied it from files, newest first
	terraform bool
	ingress   string // the controller's Service

	holder      string // the Service that applied the resource last
	holderSince int    // holderSince is the tracker.age of the write in which holder took over the resource.
	previous    string // the Service from which holder took the resource
	// takenBack is true if holder applied the resource, then previous did, and then holder took it back.
	takenBack bool

	complete bool // the tracker has seen the resource's creation
	modern   bool // the creation was committed by a leader that records ApplyRequest.via
}

// tracker follows existing resources back to their creation.
type tracker struct {
	resources map[resource.Ref]*provenance
	pending   map[resource.Ref]*provenance
	services  map[string]bool // the existing Services, such as "service/ci"

	age int // the number of writes seen, so older writes have a greater age
	// lastApply maps each Service to the age of its newest write from files, to any resource.
	lastApply map[string]int
}

func newTracker(current *iapmeshv1.Manifest, refs []resource.Ref) *tracker {
	t := &tracker{resources: map[resource.Ref]*provenance{}, pending: map[resource.Ref]*provenance{},
		services: map[string]bool{}, lastApply: map[string]int{}}
	for _, ref := range refs {
		p := new(provenance)
		t.resources[ref], t.pending[ref] = p, p
	}

	for _, e := range current.Entries {
		if e.Kind == "Service" {
			t.services[identity.ServiceProvider+"/"+e.Name] = true
		}
	}
	return t
}

func (t *tracker) done() bool { return len(t.pending) == 0 }

// forget leaves a resource out of the results.
func (t *tracker) forget(ref resource.Ref) {
	delete(t.pending, ref)
	delete(t.resources, ref)
}

// add processes the next write. Writes must be added from newest to oldest.
func (t *tracker) add(w write) {
	t.age++
	by, fromPipeline := w.writer.by, w.isFromFile() && w.writer.isService()
	if fromPipeline && t.lastApply[by] == 0 {
		t.lastApply[by] = t.age
	}

	// Skip deletions: an undo or a restore has since brought the resource back, so it still belongs to its
	// earlier writer.
	p := t.pending[w.ref]
	if p == nil || w.changed.GetAction() == "delete" {
		return
	}

	switch {
	case w.writer.via == confighistory.ViaTerraform:
		p.terraform = true
	case w.isFromIngressController() && t.services[by] && p.ingress == "":
		p.ingress = by
	case w.writer.appliesFiles() && !slices.Contains(p.appliedBy, by):
		p.appliedBy = append(p.appliedBy, by)
	}
	if fromPipeline {
		p.addPipeline(by, t.age)
	}

	if w.isCreation() {
		p.complete, p.modern = true, w.past.ReplacedVia != ""
		delete(t.pending, w.ref)
	}
}

func (p *provenance) addPipeline(service string, age int) {
	switch {
	case p.holder == "", p.previous == "" && service == p.holder:
		p.holder, p.holderSince = service, age
	case p.previous == "", service == p.previous:
		p.previous, p.takenBack = service, false
	case service == p.holder:
		p.takenBack = true
	}
}

// sharedWith returns another Service that may still have the resource in its files, or "".
//
// For example, suppose that a resource is moving from pipeline A's repository to pipeline B's. Any run of A
// during the move takes the resource back from B. A must not prune the resource afterwards, so sharedWith
// returns B. Once B has applied its files again without the resource, B no longer shares it.
func (t *tracker) sharedWith(p *provenance) string {
	if p.takenBack && t.services[p.previous] && t.lastApply[p.previous] > p.holderSince {
		return p.previous
	}
	return ""
}

func (t *tracker) results() map[string]*iapmeshv1.ResourceProvenance {
	out := make(map[string]*iapmeshv1.ResourceProvenance, len(t.resources))
	for ref, p := range t.resources {
		out[ref.String()] = &iapmeshv1.ResourceProvenance{AppliedBy: p.appliedBy, Complete: p.complete,
			Terraform: p.terraform, IngressController: p.ingress, SharedWith: t.sharedWith(p)}
	}
	return out
}

func (w writer) appliesFiles() bool { return w.usesFiles() || w.via == confighistory.ViaSetup }

func (w write) isFromIngressController() bool {
	return w.ref.Kind == "Route" && w.writer.isIngressControllerOf(w.ref.Name)
}

// IsFromIngressController reports whether the proposal is a change by the Ingress controller to its route.
func (p Proposal) IsFromIngressController(route string) bool {
	return writer{by: p.By, via: Via(p.Request)}.isIngressControllerOf(route) && len(p.Request.Base) > 0
}

func (w writer) isIngressControllerOf(route string) bool {
	return w.isService() && w.via == confighistory.ViaEdit && strings.Contains(route, ingressInfix)
}
