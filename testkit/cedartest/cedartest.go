// Package cedartest lets tests iterate over the mesh's Cedar schema, so that they cannot miss a new
// attribute.
package cedartest

import (
	"slices"
	"testing"

	"github.com/cedar-policy/cedar-go/x/exp/schema"
	"github.com/cedar-policy/cedar-go/x/exp/schema/resolved"

	"github.com/iapmesh/iapmesh/policy"
)

// Attributes lists the variables, attributes and tags that a policy can read.
func Attributes(t *testing.T) (all []string) {
	t.Helper()
	var text schema.Schema
	if err := text.UnmarshalCedar([]byte(policy.Schema(nil))); err != nil {
		t.Fatal(err)
	}
	s, err := text.Resolve()
	if err != nil {
		t.Fatal(err)
	}

	var walk func(string, resolved.IsType)
	walk = func(path string, is resolved.IsType) {
		all = append(all, path)
		if id, ok := is.(resolved.EntityType); ok {
			for name, entity := range s.Entities {
				if string(name) == string(id) && entity.Tags != nil {
					all = append(all, path+" tags")
				}
				if string(name) == string(id) {
					is = entity.Shape
				}
			}
		}

		record, _ := is.(resolved.RecordType)
		for name, attribute := range record {
			walk(path+"."+string(name), attribute.Type)
		}
	}

	for _, action := range s.Actions {
		if to := action.AppliesTo; to != nil {
			all = append(all, "action")
			walk("context", to.Context)
			for _, principal := range to.Principals {
				walk("principal", resolved.EntityType(principal))
			}
			for _, route := range to.Resources {
				walk("resource", resolved.EntityType(route))
			}
		}
	}

	slices.Sort(all)
	return slices.Compact(all)
}
