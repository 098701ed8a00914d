package auditcmd

import (
	"bytes"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestSearchIsIncompleteWhileRecordsWaitOnALiveNode(t *testing.T) {
	t.Parallel()
	const proxy, control = iapmeshv1.Role_ROLE_PROXY, iapmeshv1.Role_ROLE_CONTROL

	for name, tc := range map[string]struct {
		role  iapmeshv1.Role
		lagMS uint64
		req   *iapmeshv1.QueryRequest
		warns bool
	}{
		"a proxy":        {proxy, 60_000, &iapmeshv1.QueryRequest{}, true},
		"a control node": {control, 60_000, &iapmeshv1.QueryRequest{}, true},
		"its region":     {proxy, 60_000, &iapmeshv1.QueryRequest{Region: "eu"}, true},
		"a normal delay": {proxy, 5_000, &iapmeshv1.QueryRequest{}, false},
		"another node":   {proxy, 60_000, &iapmeshv1.QueryRequest{Node: "n2"}, false},
		"another region": {proxy, 60_000, &iapmeshv1.QueryRequest{Region: "us"}, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var out, errs bytes.Buffer
			c := cli.New(nil, &out, &errs)
			c.Output = "csv"
			status := &iapmeshv1.Status{Nodes: []*iapmeshv1.NodeStatus{{
				Node: &iapmeshv1.Node{Id: "n1", Name: "eu-1", Region: "eu", Roles: []iapmeshv1.Role{tc.role},
					State: iapmeshv1.NodeState_NODE_STATE_ACTIVE},
				Live: true, Report: &iapmeshv1.NodeReport{AuditLagMs: tc.lagMS, SpoolDepth: 500},
			}}}

			must.Do(t, warnOfSilentProxies(c, status, tc.req))

			if strings.Contains(errs.String(), "warning: records on eu-1 are waiting") != tc.warns ||
				strings.Contains(out.String(), ",INCOMPLETE,") != tc.warns {
				t.Errorf("stderr = %q, CSV = %q; want a warning and an INCOMPLETE row: %v", &errs, &out, tc.warns)
			}
		})
	}
}
