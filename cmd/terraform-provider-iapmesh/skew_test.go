package main

import (
	"testing"

	"github.com/iapmesh/iapmesh/node/resource/skew"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestChangesLeaveUnreadableResourcesIntact(t *testing.T) {
	t.Parallel()
	spec := []byte(`{"kind":"Zone","name":"child","parents":["outer"],"planet":"mars"}`)
	_, gap := skew.Decode(&iapmeshv1.Resource{Kind: "Zone", Name: "child", Spec: spec})
	now := &stored{unreadable: []unreadable{{gap, spec}}}

	for names, refused := range map[[2]string]bool{
		{"child", "child"}: true, {"other", "child"}: true, {"child", "other"}: true, {"outer", "other"}: true,
		{"outer", "outer"}: false, {"other", "another"}: false,
	} {
		c := change{before: parse("{kind: Zone, name: " + names[0] + "}")[0],
			after: parse("{kind: Zone, name: " + names[1] + "}")[0]}
		if err := c.checkUnreadable(now); (err != nil) != refused {
			t.Errorf("change from Zone/%s to Zone/%s: checkUnreadable = %v, want refused = %t",
				names[0], names[1], err, refused)
		}
	}
}
