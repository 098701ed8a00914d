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

// event is something after which the users of a provider may have other ids.
type event struct {
	at   time.Time
	why  string
	gone bool // the provider was deleted, so the address of a block does not help
}

func changeOf(fields []string, at time.Time) event {
	return event{at: at, why: strings.Join(fields, ", ") + " changed"}
}

// version is when a resource got its present form, and which users it denied before.
type version struct {
	since  time.Time
	denied []string
}

// history is what the past manifests say of the present configuration.
type history struct {
	events   map[string]event         // the last one of each provider
	versions map[resource.Ref]version // of those resources with denies that were ever replaced
	deleted  map[string]settings      // what each deleted provider had last
}

// readHistory walks from the present configuration back to the first. It reads the past manifests and not a
// record of its own, so it also sees what an older leader or a restore has changed.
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

// walk is at one configuration of the past.
type walk struct {
	history
	store     store.Reader
	view      *state.View
	providers map[string]*resource.IdentityProvider
	host      string
	latest    map[string]settings   // of each provider, when it last existed
	unseen    map[resource.Ref]bool // resources with denies whose last change is still to come
}

// back goes to the configuration before.
func (w *walk) back(ctx context.Context, past *iapmeshv1.PastManifest) error {
	at, touched := state.Time(past.ReplacedAt), false
	for _, e := range past.Differences {
		ref := resource.Ref{Kind: e.Kind, Name: e.Name}
		if e.Kind != "IdentityProvider" && e.Kind != "Settings" && !w.unseen[ref] {
			continue
		}
		spec, err := w.read(ctx, ref, e.Hash)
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

// compare notes the providers whose ids changed when this configuration was replaced.
func (w *walk) compare(at time.Time) {
	for name, p := range w.providers {
		if _, found := w.events[name]; found {
			continue
		}
		then := settingsOf(w.view, p, w.host)
		if w.latest[name] == nil {
			w.events[name], w.deleted[name] = deletion(at), then
		} else if fields := then.differences(w.latest[name], changesIDs); len(fields) > 0 {
			w.events[name] = changeOf(fields, at)
		}
	}
}

func deletion(at time.Time) event { return event{at: at, why: "it was deleted or renamed", gone: true} }

// read returns a resource of the past; nil if there was none, or if it has the form of 0.1.
func (w *walk) read(ctx context.Context, ref resource.Ref, hash []byte) (resource.Spec, error) {
	if len(hash) != 32 {
		return nil, nil
	}
	e, err := w.store.Get(ctx, state.BlobPath([32]byte(hash)))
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
	doc, _ := resource.FromJSON(ref, p.Spec, p.Source) // see above
	return doc.Spec, nil
}

func hostOf(c *resource.Configuration) string {
	if c.Settings == nil {
		return ""
	}
	return c.Settings.SignInHost
}

// providerSettings has those of all providers. host counts if the configuration has no Settings.
func providerSettings(v *state.View, c *resource.Configuration, host string) map[string]settings {
	out := map[string]settings{}
	for name, p := range c.Providers {
		out[name] = settingsOf(v, p, cmp.Or(hostOf(c), host))
	}
	return out
}
