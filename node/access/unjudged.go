package access

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// judged lists, for each resource kind, the fields that a comparison evaluates or that have no effect on
// access. "*" means all fields. A change to any other field, including a newly added field, is reported as
// not evaluated.
var judged = map[string]string{ // read-only
	"Policy": "*", "Zone": "*", "Schedule": "*",
	"Service": "groups", "TemporaryGroup": "description webhook",
	"Route": "hosts path identity_providers allow deny zone sensitivity tags upstreams title description for " +
		"contact api response_headers timeout body_timeout connect_timeout affinity health postgres mysql rate " +
		"idle_timeout",
	"Settings": "contact acme certificates hsts jwks_max_age session_key_rotation assertion_key_rotation " +
		"ca_rotation group_key_rotation gossip_key_rotation " +
		"console.hosts console.port console.viewers console.operators console.owners console.command_line",
}

// refusalFields lists the route fields that can refuse requests but that a comparison does not test.
const refusalFields = "exact_paths allow_paths cross_origin trusted_origins cors max_staleness on_stale"

// noteUnjudged records the changes whose effect on access the comparison cannot determine.
func (c *comparison) noteUnjudged(changes []*iapmeshv1.ResourceChange) error {
	for _, ch := range changes {
		if ch.Action == "unchanged" {
			continue
		}
		fields, err := c.unjudgedFields(ch)
		if err != nil {
			return fmt.Errorf("compare %s/%s: %w", ch.Kind, ch.Name, err)
		}
		for _, field := range fields {
			c.out.Unjudged = append(c.out.Unjudged, field+" of "+ch.Kind+"/"+ch.Name)
		}
		if len(fields) > 0 {
			c.note("Not evaluated: %s of %s/%s. This can change who has access: review the changed lines manually.",
				strings.Join(fields, ", "), ch.Kind, ch.Name)
		}
	}
	return nil
}

func (c *comparison) unjudgedFields(ch *iapmeshv1.ResourceChange) ([]string, error) {
	known := strings.Fields(judged[ch.Kind] + " kind name")
	whole := len(ch.Before) == 0 || len(ch.After) == 0 // the resource is created or deleted
	switch {
	case slices.Contains(known, "*"):
		return nil, nil
	case whole && (ch.Kind == "Service" || ch.Kind == "IdentityProvider"):
		return nil, nil // Creating or deleting these has no effect of its own, because the routes determine access.
	case whole && ch.Kind == "Route":
		return c.takenOver(ch.Name)
	}
	fields, err := changedFields(ch.Before, ch.After)
	return slices.DeleteFunc(fields, func(f string) bool {
		return slices.Contains(known, f) || slices.Contains(known, topField(f))
	}), err
}

// takenOver compares a created or deleted route with the routes that would otherwise serve its addresses, and
// returns the refusalFields in which they differ.
func (c *comparison) takenOver(name string) (out []string, err error) {
	for _, r := range c.addresses(name) {
		var specs [2][]byte
		routes := [2]*resource.Route{c.before.config.Match(r.Host, r.Path), c.after.config.Match(r.Host, r.Path)}
		if routes[0] == nil || routes[1] == nil {
			continue
		}

		for i, route := range routes {
			if specs[i], err = json.Marshal(route); err != nil {
				return nil, err
			}
		}
		fields, err := changedFields(specs[0], specs[1])
		if err != nil {
			return nil, err
		}

		out = append(out, slices.DeleteFunc(fields, func(f string) bool {
			return !slices.Contains(strings.Fields(refusalFields), topField(f))
		})...)
	}
	return sorted(out), nil
}

func topField(path string) string {
	top, _, _ := strings.Cut(path, ".")
	return top
}

// changedFields returns the paths of the fields in which two JSON objects differ, such as console.owners.
// Empty input is treated as an empty object.
func changedFields(before, after []byte) (out []string, err error) {
	var objects [2]map[string]json.RawMessage
	for i, text := range [][]byte{before, after} {
		if len(text) > 0 {
			if err := json.Unmarshal(text, &objects[i]); err != nil {
				return nil, err
			}
		}
	}

	for _, name := range sorted(slices.AppendSeq(slices.Collect(maps.Keys(objects[0])), maps.Keys(objects[1]))) {
		old, next := objects[0][name], objects[1][name]
		if bytes.Equal(old, next) {
			continue
		}
		inner, err := changedFields(old, next)
		if err != nil || len(inner) == 0 { // the value has no nested fields
			out = append(out, name)
		}
		for _, field := range inner {
			out = append(out, name+"."+field)
		}
	}
	return out, nil
}
