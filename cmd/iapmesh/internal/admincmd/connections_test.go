package admincmd

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestTheEndOfAConnectionNamesProxiesWithoutAnAnswer(t *testing.T) {
	t.Parallel()
	var out, errs strings.Builder
	c := cli.New(nil, &out, &errs)
	c.Output = "table"
	err := printEnded(c, &iapmeshv1.EndConnectionResponse{
		Unanswered: []*iapmeshv1.UnansweredNode{{Node: "px-2"}}})
	if err != nil || !strings.Contains(errs.String(), "warning: no answer from px-2") {
		t.Errorf("%v: %s", err, errs.String())
	}
}
