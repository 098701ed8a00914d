package admincmd

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestEndConnectionWarnsOfUnresponsiveProxies(t *testing.T) {
	t.Parallel()
	var out, errs strings.Builder
	c := cli.New(nil, &out, &errs)
	c.Output = "table"
	err := printEnded(c, &iapmeshv1.EndConnectionResponse{
		Unanswered: []*iapmeshv1.UnansweredNode{{Node: "px-2"}}})
	if err != nil || !strings.Contains(errs.String(), "warning: no response from px-2") {
		t.Errorf("printEnded: error %v, stderr %s; want a warning about px-2", err, errs.String())
	}
}

func TestEndConnectionWarnsIfStatementMayStillRun(t *testing.T) {
	t.Parallel()
	for _, mayRun := range []bool{false, true} {
		var out, errs strings.Builder
		c := cli.New(nil, &out, &errs)
		c.Output = "table"

		err := printEnded(c, &iapmeshv1.EndConnectionResponse{StatementMayRun: mayRun,
			Connection: &iapmeshv1.Connection{Id: "6f1c0e5a", Protocol: "mysql"}})
		if err != nil || strings.Contains(errs.String(), "may still be running") != mayRun ||
			!strings.Contains(out.String(), "--request 6f1c0e5a") {
			t.Errorf("StatementMayRun=%t: error %v; want a --request hint, and a warning only if the statement may run; output: %s%s",
				mayRun, err, out.String(), errs.String())
		}
	}
}
