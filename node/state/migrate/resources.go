package migrate

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// resources converts the active configuration. It also deletes unreferenced resources that current releases
// cannot read.
func (c *conversion) resources() error {
	// Release 0.1 kept no past manifests. If one exists, the active manifest was already written by this
	// migration or by release 0.2.
	if e, ok := c.entries[state.PathManifest]; ok && len(c.list(state.PrefixPastManifest)) == 0 {
		if err := c.manifest(e); err != nil {
			return err
		}
	}
	for _, e := range c.list(state.PrefixBlob) {
		var p iapmeshv1.Resource
		if err := decode(e, &p); err != nil {
			return err
		}
		doc, err := resource.FromJSON(resource.Ref{Kind: p.Kind, Name: p.Name}, p.Spec, p.Source)
		if err != nil || state.BlobPath(doc.Hash) != e.Key {
			delete(c.entries, e.Key)
		}
	}
	return nil
}

// sourcedSpec is a resource and the source location where it was defined.
type sourcedSpec struct {
	resource.Spec
	source string
}

func (c *conversion) manifest(e store.Entry) error {
	var m iapmeshv1.Manifest
	if err := decode(e, &m); err != nil {
		return err
	}

	all, hashes := map[resource.Ref]sourcedSpec{}, map[resource.Ref][32]byte{}
	var errs []error
	for _, named := range m.Entries {
		ref := resource.Ref{Kind: named.Kind, Name: named.Name}
		var p iapmeshv1.Resource
		err := decode(c.entries[fmt.Sprintf("%s%x", state.PrefixBlob, named.Hash)], &p)
		if hashes[ref] = resource.HashOf(ref, p.Spec); err != nil || !sameHash(hashes[ref], named.Hash) {
			return fmt.Errorf("%s: it is missing or damaged", ref)
		}

		spec, err := c.spec(ref, p.Spec)
		if err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", ref, err))
			continue
		}
		all[ref] = sourcedSpec{spec, p.Source}
	}

	keepPathsApart(all)
	c.defineServices(all)

	m.Entries = nil
	for _, ref := range slices.SortedFunc(maps.Keys(all), byName) {
		doc, err := resource.NewDocument(all[ref].Spec, all[ref].source)
		if err != nil {
			errs = append(errs, err)
			continue
		}
		c.put(state.PutBlob(doc.Hash, &iapmeshv1.Resource{Kind: ref.Kind, Name: ref.Name, Spec: doc.JSON,
			Source: doc.Source}))
		m.Entries = append(m.Entries, &iapmeshv1.ManifestEntry{Kind: ref.Kind, Name: ref.Name, Hash: doc.Hash[:]})
	}
	c.put(state.PutManifest(&m))

	// Record the previous manifest in the history without a list of differences, because 0.1 resources can no
	// longer be compiled.
	digest := resource.Digest(hashes)
	return errors.Join(append(errs, c.putMessage(state.PastManifestPath(e.Revision),
		&iapmeshv1.PastManifest{Digest: digest[:], By: m.By, At: m.At, ReplacedAt: m.At}))...)
}

func sameHash(a [32]byte, b []byte) bool { return bytes.Equal(a[:], b) }

func byName(a, b resource.Ref) int { return strings.Compare(a.String(), b.String()) }

// These types decode the resources of release 0.1 by adding the removed fields to the current types.
type (
	oldRoute struct {
		resource.Route
		Allow        []oldItem `json:"allow"`
		Deny         []oldItem `json:"deny"`
		PreserveHost bool      `json:"preserve_host"`
	}
	oldItem struct {
		policy.Item
		Countries    []string        `json:"countries"`
		CountriesNot []string        `json:"countries_not"`
		Device       json.RawMessage `json:"device"`
	}
	oldSettings struct {
		resource.Settings
		SessionLifetime     resource.Duration  `json:"session_lifetime"`
		AudienceKeyRotation *resource.Duration `json:"audience_key_rotation"`
	}
	oldService struct {
		resource.Service
		SPIFFE string `json:"spiffe"`
		Region string `json:"region"`
	}
)

// spec converts one resource without validating it.
func (c *conversion) spec(ref resource.Ref, text []byte) (resource.Spec, error) {
	d := json.NewDecoder(bytes.NewReader(text))
	d.DisallowUnknownFields()
	switch ref.Kind {
	case "Route":
		var old oldRoute
		err := d.Decode(&old)
		return c.route(&old), err
	case "Settings":
		var old oldSettings
		err := d.Decode(&old)
		// Release 0.1 did not renew sessions, so users had to sign in again after this lifetime.
		life := cmp.Or(old.SessionLifetime, resource.Duration(time.Hour))
		old.Session = resource.SessionTimes{Token: life, Max: life}
		old.GroupKeyRotation = old.AudienceKeyRotation
		return &old.Settings, err
	case "Service":
		var old oldService
		err := d.Decode(&old)
		return c.service(&old), err
	case "Policy":
		var p resource.Policy
		err := d.Decode(&p)
		p.Cedar = convertCedar(p.Cedar)
		return &p, err
	}

	spec, err := resource.NewSpec(ref.Kind)
	if err != nil {
		return nil, err
	}
	return spec, d.Decode(spec)
}

// route converts a route so that the application receives the same requests as in release 0.1. In 0.1, no
// request had a country or a device, so those conditions never matched in an allow rule and always matched in
// a deny rule.
func (c *conversion) route(old *oldRoute) *resource.Route {
	r := &old.Route
	if !old.PreserveHost {
		r.Host = resource.HostOfUpstream
	}
	r.Assertion.Groups = "all"

	for i, it := range old.Allow {
		if it.hasUnknown() {
			c.note("%s: allow[%d] is removed: with countries or device it never allowed anybody", r.Ref(), i)
			continue
		}
		r.Allow = append(r.Allow, it.Item)
	}

	for i, it := range old.Deny {
		if it.hasUnknown() {
			c.note("%s: deny[%d] loses countries and device: they always matched", r.Ref(), i)
		}
		if reflect.ValueOf(it.Item).IsZero() {
			it.Anyone = true
		}
		r.Deny = append(r.Deny, it.Item)
	}

	return r
}

func (it oldItem) hasUnknown() bool { return len(it.Countries)+len(it.CountriesNot)+len(it.Device) > 0 }

// service converts a service, keeping its name and groups. Services could not call applications in release
// 0.1, and a converted service cannot until it is given a key or tokens.
func (c *conversion) service(old *oldService) *resource.Service {
	s := &old.Service
	c.note("%s: spiffe %s is removed: it had no effect. To let the service call, add tokens", s.Ref(),
		old.SPIFFE)
	s.Groups = slices.DeleteFunc(s.Groups, func(group string) bool {
		err := names.Valid("group", group)
		if err != nil {
			c.note("%s: a group is removed: %v", s.Ref(), err)
		}
		return err != nil
	})
	return s
}

// defineServices adds a Service for each undefined service that a rule refers to. Release 0.1 accepted such
// references.
func (c *conversion) defineServices(all map[resource.Ref]sourcedSpec) {
	for _, ref := range slices.SortedFunc(maps.Keys(all), byName) {
		var named []string
		switch s := all[ref].Spec.(type) {
		case *resource.Route:
			for _, it := range slices.Concat(s.Allow, s.Deny) {
				named = append(named, it.Services...)
			}
		case *resource.Policy:
			named = cedarServices(s.Cedar)
		}
		for _, name := range named {
			if s := (&resource.Service{Kind: "Service", Name: name}); all[s.Ref()].Spec == nil {
				all[s.Ref()] = sourcedSpec{s, all[ref].source}
				c.note("%s is added, without tokens: %s names it", s.Ref(), ref)
			}
		}
	}
}

// keepPathsApart sets exact_paths on routes of one host whose paths differ only in spelling, such as /a and
// /A, because release 0.1 compared paths exactly.
func keepPathsApart(all map[resource.Ref]sourcedSpec) {
	first := map[string]*resource.Route{}
	for _, ref := range slices.SortedFunc(maps.Keys(all), byName) {
		r, ok := all[ref].Spec.(*resource.Route)
		if !ok {
			continue
		}
		for _, host := range r.Hosts {
			place := host + policy.Fold("/"+strings.Trim(r.Path, "/"))
			if other := first[place]; other != nil {
				other.ExactPaths, r.ExactPaths = true, true
			}
			first[place] = r
		}
	}
}
