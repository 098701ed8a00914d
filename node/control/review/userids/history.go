package userids

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// event is a change after which a provider's users may have different IDs.
type event struct {
	at   time.Time
	why  string
	gone bool // the provider was deleted
}

func changeOf(fields []string, at time.Time) event {
	return event{at: at, why: strings.Join(fields, ", ") + " changed"}
}

// version records when a resource was last changed, and which users it denied before that.
type version struct {
	since  time.Time
	denied []string
}

// history holds what the past manifests reveal about the current configuration.
type history struct {
	events   map[string]event         // the latest event for each provider
	versions map[resource.Ref]version // for resources with deny rules that have ever been replaced
	deleted  map[string]settings      // the last settings of each deleted provider
}

// readHistory walks from the current configuration back to the first. It reads the past manifests rather than
// keeping its own record, so it also sees changes made by an older leader or a restore.
func readHistory(ctx context.Context, s store.Reader, v *state.View, denies []deny) (*history, error) {
	entries, _, err := s.List(ctx, state.PrefixPastManifest)
	if err != nil {
		return nil, err
	}

	w := &walk{store: s, view: v, providers: maps.Clone(v.Config.Providers), host: hostOf(v.Config),
		latest: providerSettings(v, v.Config, ""), unseen: map[resource.Ref]bool{},
		history: history{events: map[string]event{}, versions: map[resource.Ref]version{},
			deleted: map[string]settings{}}}
	for _, d := range denies {
		w.unseen[d.in] = true
	}

	for _, e := range slices.Backward(entries) {
		past := new(iapmeshv1.PastManifest)
		if err := proto.Unmarshal(e.Value, past); err != nil {
			return nil, fault.New(fault.Internal, "decode %s: %w", e.Key, err)
		}
		if err := w.back(ctx, past); err != nil {
			return nil, err
		}
	}
	return &w.history, nil
}

// walk is a cursor that moves backward through past configurations.
type walk struct {
	history
	store     store.Reader
	view      *state.View
	providers map[string]*resource.IdentityProvider
	host      string
	latest    map[string]settings   // each provider's settings when it last existed
	unseen    map[resource.Ref]bool // resources with deny rules whose last change has not been reached yet
}

// back moves to the previous configuration.
func (w *walk) back(ctx context.Context, past *iapmeshv1.PastManifest) error {
	at, touched := state.Time(past.ReplacedAt), false
	for _, e := range past.Differences {
		ref := resource.Ref{Kind: e.Kind, Name: e.Name}
		if e.Kind != "IdentityProvider" && e.Kind != "Settings" && !w.unseen[ref] {
			continue
		}
		spec, err := readSpec(ctx, w.store, ref, e.Hash)
		if err != nil {
			return err
		}

		if w.unseen[ref] {
			delete(w.unseen, ref)
			w.versions[ref] = version{since: at, denied: deniedBy(spec)}
			continue
		}

		touched = true
		switch spec := spec.(type) {
		case *resource.Settings:
			w.host = spec.SignInHost
		case *resource.IdentityProvider:
			w.providers[e.Name] = spec
		default:
			if e.Kind == "IdentityProvider" {
				delete(w.providers, e.Name)
			}
		}
	}

	if touched {
		w.compare(at)
	}
	return nil
}

// compare records the providers whose IDs changed when the configuration at the cursor was replaced.
func (w *walk) compare(at time.Time) {
	for name, p := range w.providers {
		if _, found := w.events[name]; found {
			continue
		}
		past := settingsOf(w.view, p, w.host)
		if w.latest[name] == nil {
			w.events[name], w.deleted[name] = deletion(at), past
		} else if fields := past.differences(w.latest[name], changesIDs); len(fields) > 0 {
			w.events[name] = changeOf(fields, at)
		}
	}
}

func deletion(at time.Time) event { return event{at: at, why: "it was deleted or renamed", gone: true} }

// readSpec returns a past version of a resource. It returns nil if the resource did not exist or is in the
// 0.1 format.
func readSpec(ctx context.Context, s store.Reader, ref resource.Ref, hash []byte) (resource.Spec, error) {
	if len(hash) != 32 {
		return nil, nil
	}
	e, err := s.Get(ctx, state.BlobPath([32]byte(hash)))
	if fault.Is(err, fault.NotFound) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	var p iapmeshv1.Resource
	if err := proto.Unmarshal(e.Value, &p); err != nil {
		return nil, fault.New(fault.Internal, "decode %s: %w", e.Key, err)
	}
	doc, _ := resource.FromJSON(ref, p.Spec, p.Source) // the 0.1 format fails to parse, which leaves Spec nil
	return doc.Spec, nil
}

func hostOf(c *resource.Configuration) string {
	if c.Settings == nil {
		return ""
	}
	return c.Settings.SignInHost
}

// providerSettings returns the settings of all providers. host is the sign-in host to use if the
// configuration has no Settings.
func providerSettings(v *state.View, c *resource.Configuration, host string) map[string]settings {
	out := map[string]settings{}
	for name, p := range c.Providers {
		out[name] = settingsOf(v, p, cmp.Or(hostOf(c), host))
	}
	return out
}
