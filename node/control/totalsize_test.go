package control

import (
	"fmt"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
)

func TestConfigurationCannotGrowPastTotalSizeLimit(t *testing.T) {
	t.Parallel()
	spec := make([]byte, 512<<10)
	routes := func(n int) map[resource.Ref]resource.Document {
		docs := map[resource.Ref]resource.Document{}
		for i := range n {
			docs[resource.Ref{Kind: "Route", Name: fmt.Sprint("r", i)}] = resource.Document{JSON: spec}
		}
		return docs
	}

	for _, c := range []struct {
		before, after int
		refused       bool
	}{{0, 124, false}, {124, 125, true}, {130, 129, false}, {130, 131, true}} {
		if err := checkTotalSize(routes(c.before), routes(c.after)); (err != nil) != c.refused {
			t.Errorf("going from %d to %d routes: got error %v, want an error: %v", c.before, c.after, err, c.refused)
		}
	}
}
