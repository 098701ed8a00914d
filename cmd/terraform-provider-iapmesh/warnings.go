package main

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	meshdiag "github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/diag/sideeffect"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/skew"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// reporter deduplicates the warnings of one plan or apply.
type reporter struct {
	mu    sync.Mutex
	seen  map[string]bool
	first map[string]resource.Ref // first resource warned about, by topic
}

// unseen returns the messages that this run has not seen yet, and marks them as seen. The leader repeats the
// warnings for the whole configuration with every change.
func (r *reporter) unseen(all []string) (texts []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, text := range all {
		if !r.seen[text] {
			put(&r.seen, text, true)
			texts = append(texts, text)
		}
	}
	return texts
}

// warning is one Terraform diagnostic about a resource.
type warning struct {
	about   resource.Ref
	summary string
	texts   []string
	topic   string // topic groups similar warnings. It defaults to texts without the resource's name.
}

// add shows a warning, unless it has no texts. Further warnings on the same topic share one summary, so that
// Terraform prints one of them and counts the rest. Its -json output has them all.
func (r *reporter) add(w warning, diags *diag.Diagnostics) {
	if len(w.texts) == 0 {
		return
	}

	detail := strings.Join(w.texts, "\n\n")
	if w.topic == "" {
		w.topic = strings.ReplaceAll(detail, w.about.Name, "")
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	first, repeated := r.first[w.topic]
	if !repeated {
		put(&r.first, w.topic, w.about)
		diags.AddWarning(w.summary, detail)
		return
	}
	diags.AddWarning(strings.Replace(w.summary, w.about.String(), "resources similar to "+first.String(), 1),
		w.summary+":\n\n"+detail)
}

// addRefusal warns that the leader would reject a change.
func (r *reporter) addRefusal(ref resource.Ref, refusal error, diags *diag.Diagnostics) {
	r.add(warning{about: ref, summary: "The leader would reject the change to " + ref.String(),
		texts: []string{refusal.Error(),
			"The apply will fail unless another change in this plan resolves the problem."}}, diags)
}

// addSideEffects shows the side effects of a change that this run has not shown yet.
func (r *reporter) addSideEffects(ref resource.Ref, texts []string, diags *diag.Diagnostics) {
	r.add(warning{about: ref, summary: "Side effects of the change to " + ref.String(), texts: r.unseen(texts)},
		diags)
}

// warnOfDeleted shows the findings that the leader returned for a successful deletion.
func (m *mesh) warnOfDeleted(ref resource.Ref, all finding.List, diags *diag.Diagnostics) {
	effects := finding.Texts(sideeffect.Filter(all))
	m.report.addSideEffects(ref, effects, diags)
	m.warnOfDeletion(ref, without(finding.Texts(all), effects), diags)
}

// warnOfDeletion shows how a deletion widens access.
func (m *mesh) warnOfDeletion(ref resource.Ref, texts []string, diags *diag.Diagnostics) {
	m.report.add(warning{about: ref, summary: "Access may be wider without " + ref.String(), texts: texts,
		topic: "deleted " + ref.Kind}, diags)
}

// warnOfPublic warns about routes that become public. The summary is unique, so that Terraform does not fold
// the warning into others.
func warnOfPublic(routes, texts []string, diags *diag.Diagnostics) {
	verb := " becomes public"
	if len(routes) > 1 {
		verb = " become public"
	}
	diags.AddWarning(phrase.Some(routes, 3)+verb, strings.Join(texts, "\n\n"))
}

// warnOfApplied shows the new warnings that the leader returned for a successful change.
func (m *mesh) warnOfApplied(
	ctx context.Context, ref resource.Ref, resp *iapmeshv1.ApplyResponse, diags *diag.Diagnostics,
) {
	texts := m.report.unseen(resp.Warnings)
	if len(texts) == 0 {
		return
	}

	var e effect // stays zero if the configuration cannot be read
	if now, err := m.get(ctx, &iapmeshv1.GetResourcesRequest{ManifestDigest: resp.ManifestDigest}); err == nil {
		e = m.compile(ctx, now).effectOf(resp.Changes)
	}

	texts = without(texts, e.emptyZoneWarnings(resp.Findings))
	if public, wider := widenings(resp.Findings); len(public) > 0 {
		warnOfPublic(public, wider, diags)
		texts = without(texts, wider)
	}
	m.report.add(warning{about: ref, summary: "The mesh reported warnings after changing " + ref.String(),
		texts: texts}, diags)
}

func without(texts, unwanted []string) []string {
	return slices.DeleteFunc(slices.Clone(texts), func(s string) bool { return slices.Contains(unwanted, s) })
}

// compiled is a compiled mesh configuration. config is nil if the provider cannot compile it, for example
// because the mesh is newer.
type compiled struct {
	config  *resource.Configuration
	regions []string
}

func (m *mesh) compile(ctx context.Context, s *stored) (c compiled) {
	resp, err := iapmeshv1.NewNodeServiceClient(m).ListNodes(ctx, new(iapmeshv1.ListNodesRequest))
	if err != nil && !isDeniedToEditor(err) || len(s.docs) < len(s.hashes) {
		return c
	}

	c.regions = skew.Regions(resp.GetNodes(), s.docs)
	c.config, _ = resource.Compile(s.docs, c.regions) // nil after an error
	return c
}

// effect is the configuration before and after a change, or zero if they are unknown. It lets the provider
// judge changes that no dry run covers, such as the deletion of a route that is still in use.
type effect struct{ before, after *resource.Configuration }

// effectOf returns the configuration before and after the changes, whether or not c already includes them.
func (c compiled) effectOf(changes []*iapmeshv1.ResourceChange) effect {
	if c.config == nil {
		return effect{}
	}

	e := effect{before: c.with(changes, (*iapmeshv1.ResourceChange).GetBefore),
		after: c.with(changes, (*iapmeshv1.ResourceChange).GetAfter)}
	if e.before == nil || e.after == nil {
		return effect{}
	}
	return e
}

// with returns a copy of the configuration in which each changed resource is replaced by the JSON that
// version returns for it, or removed if that JSON is empty. It returns nil if the result is invalid.
func (c compiled) with(
	changes []*iapmeshv1.ResourceChange, version func(*iapmeshv1.ResourceChange) []byte,
) *resource.Configuration {
	docs := map[resource.Ref]resource.Document{}
	for _, doc := range c.config.Documents() {
		docs[doc.Ref()] = doc
	}

	for _, ch := range changes {
		ref := resource.Ref{Kind: ch.Kind, Name: ch.Name}
		if len(version(ch)) == 0 {
			delete(docs, ref)
			continue
		}

		doc, err := resource.FromJSON(ref, version(ch), terraformSource)
		if err != nil {
			return nil
		}
		docs[ref] = doc
	}

	config, _ := c.config.Recompile(slices.Collect(maps.Values(docs)), c.regions) // nil after an error
	return config
}

// widenings returns the routes and addresses that become public, and the messages about wider access.
func widenings(all []*iapmeshv1.Finding) (public, texts []string) {
	for _, f := range all {
		switch f.Code {
		case meshdiag.FindingRoutePublic:
			public = append(public, "Route/"+cmp.Or(meshdiag.Route.Names(f.Objects)...))
		case meshdiag.FindingAddressPublic:
			public = append(public, meshdiag.Address.Names(f.Objects)...)
		case meshdiag.FindingRouteMorePublic, meshdiag.FindingAddressRerouted, meshdiag.FindingForbidRemoved,
			meshdiag.FindingOpenProvider:
		default:
			continue
		}
		texts = append(texts, f.Text)
	}
	return public, texts
}

// isNewAddress reports whether a route is new, and takes no requests from an existing route.
func (e effect) isNewAddress(route string) bool {
	if e.after == nil || e.before.Route(route) != nil {
		return false
	}

	r := e.after.Route(route)
	return r != nil && !slices.ContainsFunc(r.Hosts,
		func(host string) bool { return e.before.Match(host, pathOf(r)) != nil })
}

// pathOf returns the path at which Configuration.Match finds a route.
func pathOf(r *resource.Route) string {
	if port := r.TCPPort(); port != "" {
		return resource.TunnelPrefix + port
	}
	return "/" + strings.Trim(r.Path, "/")
}

// emptyZoneWarnings returns the warnings that a zone's forbid applies to no route. That is briefly normal,
// because the policy must be created before the zone's routes and deleted after them.
func (e effect) emptyZoneWarnings(all []*iapmeshv1.Finding) (texts []string) {
	if e.after == nil {
		return nil
	}

	docs := e.after.Documents()
	for _, f := range all {
		if f.Code != meshdiag.FindingForbidNoRoute {
			continue
		}

		for _, doc := range docs {
			ref := doc.Ref()
			isItsZone := func(d resource.Document) bool { return d.Ref().Kind == "Zone" && refersTo(doc, d.Ref()) }
			isGuarded := func(r *resource.Route) bool { return slices.Contains(forbidsOn(e.after, r.Name), ref.Name) }
			if meshdiag.Concerns(f, meshdiag.Resource(ref.Kind), ref.Name) && slices.ContainsFunc(docs, isItsZone) &&
				!slices.ContainsFunc(e.after.Routes, isGuarded) {
				texts = append(texts, f.Text)
			}
		}
	}
	return texts
}

// forbidsOn returns the names of the policies with a forbid that may apply to a route. config may be nil.
func forbidsOn(config *resource.Configuration, route string) []string {
	if config == nil {
		return nil
	}
	return config.Policy.Texts(route, true, func(string) bool { return true })
}
