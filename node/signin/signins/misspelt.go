package signins

import (
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/rulewarn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	maxKnownGroups      = 100_000 // above this, misspelling detection is disabled
	maxMisspeltWarnings = 20
	compareEach         = 20 * time.Second // minimum time between comparisons triggered by new groups
)

// knownGroups tracks the groups seen in sign-ins within KnownFor. The zero value is ready to use.
type knownGroups struct {
	mu      sync.Mutex
	last    map[string]time.Time // time of the last sign-in, by group; guarded by mu
	version int                  // changes when a group is added or removed; guarded by mu

	// comparing guards the fields below. It is separate from mu so that sign-ins never wait for a comparison.
	comparing sync.Mutex
	of        *resource.Configuration
	ofVersion int
	at        time.Time
	found     []resource.RuleWarning
}

// note records the groups of a sign-in, which may be nil.
func (k *knownGroups) note(in *iapmeshv1.SignIn) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.last == nil {
		k.last = map[string]time.Time{}
	}
	at := in.GetSignedInAt().AsTime()
	for _, g := range in.GetIdentity().GetGroups() {
		switch last, known := k.last[g]; {
		case !known && len(k.last) < maxKnownGroups:
			k.last[g] = at
			k.version++
		case known && at.After(last):
			k.last[g] = at
		}
	}
}

func (k *knownGroups) expire(now time.Time) {
	k.mu.Lock()
	defer k.mu.Unlock()
	before := len(k.last)
	maps.DeleteFunc(k.last, func(_ string, at time.Time) bool { return now.Sub(at) >= KnownFor })
	k.version += before - len(k.last)
}

// changed returns the known groups if the routes need to be compared with them again, or nil otherwise.
func (k *knownGroups) changed(c *resource.Configuration, now time.Time) map[string]bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.of == c && (k.ofVersion == k.version || now.Sub(k.at).Abs() < compareEach) {
		return nil
	}
	k.of, k.ofVersion, k.at = c, k.version, now
	groups := map[string]bool{}
	if len(k.last) < maxKnownGroups {
		for g := range k.last {
			groups[g] = true
		}
	}
	return groups
}

// warnings returns a warning for each route whose groups all look misspelled. This is a heuristic, so the
// warnings are not urgent.
func (k *knownGroups) warnings(view *state.View, now time.Time) (out []*iapmeshv1.Warning) {
	k.comparing.Lock()
	defer k.comparing.Unlock()

	if groups := k.changed(view.Config, now); groups != nil {
		k.found = view.Config.Misspelt(groups)
	}

	for _, w := range k.found[:min(len(k.found), maxMisspeltWarnings)] {
		out = append(out, &iapmeshv1.Warning{
			Kind: iapmeshv1.WarningKind_WARNING_KIND_RULE, Subject: w.Resource.String(),
			Code:    diag.WarnRuleMisspelledGroup,
			Command: "iapmesh get route " + w.Resource.Name + " -o yaml",
			Text:    fmt.Sprintf("route %s admits no known user: %s", w.Resource.Name, w.Text),
		})
	}

	if more := len(k.found) - maxMisspeltWarnings; more > 0 {
		var routes []string
		for _, w := range k.found[maxMisspeltWarnings:] {
			routes = append(routes, w.Resource.Name)
		}
		out = append(out, &iapmeshv1.Warning{
			Kind: iapmeshv1.WarningKind_WARNING_KIND_RULE, Subject: "more routes", Command: "iapmesh doctor",
			Code: diag.WarnRuleMisspelledGroup, Objects: diag.Route.Refs(routes...),
			Text: "the groups of " + phrase.Count(more, "more route") + " look misspelled",
		})
	}
	return out
}

// misspeltWarnings returns the warnings about misspelled names, or nil until this leader has loaded the
// stored sign-ins.
func (s *SignIns) misspeltWarnings() []*iapmeshv1.Warning {
	view := s.cfg.Views.Load()
	if _, _, err := s.leading(); err != nil || view == nil || !s.isLoaded() {
		return nil
	}

	now := s.cfg.Now()
	return append(s.names.warnings(view, now), rulewarn.Unsafe(s.typos.in(view.Config, now, s.KnownUsers))...)
}
