package policy

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
)

// digestDocument is the source's content in canonical order, without routes and file locations.
type digestDocument struct {
	Version   int              `json:"version"`
	Zones     []digestZone     `json:"zones"`
	Policies  []digestPolicy   `json:"policies"`
	Schedules []digestSchedule `json:"schedules"`
	Regions   []string         `json:"regions"`
	Services  []digestService  `json:"services,omitempty"`
	AnyCase   []string         `json:"any_case,omitempty"`
	Groups    []string         `json:"groups,omitempty"`
}

type digestRoute struct {
	Name        string            `json:"name"`
	Zone        string            `json:"zone"`
	Sensitivity int64             `json:"sensitivity"`
	Regions     []string          `json:"regions"`
	Tags        map[string]string `json:"tags"`
	Allow       []Item            `json:"allow"`
	Deny        []Item            `json:"deny"`
	ExactPaths  bool              `json:"exact_paths,omitempty"`
	Operations  Operations        `json:"operations,omitzero"`
	Endpoint    string            `json:"endpoint,omitempty"`

	ConventionalEndpoints bool `json:"conventional_endpoints,omitempty"`
}

type digestZone struct {
	Name    string   `json:"name"`
	Parents []string `json:"parents"`
	Allow   []Item   `json:"allow"`
	Deny    []Item   `json:"deny"`
}

type digestPolicy struct{ Name, Cedar string }

type digestSchedule struct {
	Name, TimeZone string
	Days           []string
	From, To       string
}

type digestService struct {
	Name   string
	Groups []string
}

// digest returns the hash of a valid source. Each route is hashed separately, so that a shared route is not
// hashed again.
func (c *compiler) digest() (sum [32]byte, err error) {
	for _, r := range c.src.Routes {
		c.set.routes[r.Name].digest, err = hashJSON(digestRoute{r.Name, r.Zone, r.Sensitivity, sorted(r.Regions),
			nonNil(r.Tags), list(r.Allow), list(r.Deny), r.ExactPaths, r.Operations, r.Endpoint,
			r.ConventionalEndpoints})
		if err != nil {
			return sum, err
		}
	}
	if sum, err = hashJSON(digestDocumentOf(c.src)); err != nil {
		return sum, err
	}

	h := sha256.New()
	h.Write(sum[:])
	for _, name := range c.linter.names[typeRoute] { // sorted
		h.Write(c.set.routes[name].digest[:])
	}
	return [32]byte(h.Sum(nil)), nil
}

func digestDocumentOf(src Source) digestDocument {
	d := digestDocument{Version: 1, Regions: sorted(src.Regions), AnyCase: sorted(src.AnyCase),
		Groups: sorted(src.Groups)}
	for _, z := range src.Zones {
		d.Zones = append(d.Zones, digestZone{z.Name, sorted(z.Parents), list(z.Allow), list(z.Deny)})
	}
	for _, p := range src.Policies {
		d.Policies = append(d.Policies, digestPolicy{p.Name, p.Cedar})
	}
	for _, s := range src.Schedules {
		d.Schedules = append(d.Schedules, digestSchedule{s.Name, s.TimeZone, sorted(s.Days), s.From, s.To})
	}
	for _, s := range src.Services {
		d.Services = append(d.Services, digestService{s.Name, sorted(s.Groups)})
	}

	slices.SortFunc(d.Services, func(a, b digestService) int { return cmp.Compare(a.Name, b.Name) })
	slices.SortFunc(d.Zones, func(a, b digestZone) int { return cmp.Compare(a.Name, b.Name) })
	slices.SortFunc(d.Policies, func(a, b digestPolicy) int { return cmp.Compare(a.Name, b.Name) })
	slices.SortFunc(d.Schedules, func(a, b digestSchedule) int { return cmp.Compare(a.Name, b.Name) })
	return d
}

// hashJSON hashes a value. encoding/json sorts map keys and escapes strings unambiguously, so equal hashes
// imply equal content.
func hashJSON(value any) ([32]byte, error) {
	b, err := json.Marshal(value)
	if err != nil {
		return [32]byte{}, fmt.Errorf("hash policies: %w", err)
	}
	return sha256.Sum256(b), nil
}

func sorted(in []string) []string {
	out := append([]string{}, in...)
	slices.Sort(out)
	return slices.Compact(out)
}

func list(in []Item) []Item {
	if in == nil {
		return []Item{}
	}
	return in
}

func nonNil(in map[string]string) map[string]string {
	if in == nil {
		return map[string]string{}
	}
	return maps.Clone(in)
}
