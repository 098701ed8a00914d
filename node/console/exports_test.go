package console_test

import (
	"path/filepath"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/audit/export"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestConsoleWarnsAboutNodeWithoutAuditExport(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	key := mesh.IssueKey("aggregators", func(r *iapmeshv1.IssueKeyRequest) {
		r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_AGGREGATOR}
	})
	exporting := mesh.AddNodeWith("us-east", nodetest.NodeOptions{Key: key, Roles: []string{"aggregator"}})
	exporting.Stop()
	exporting.Configure(func(c *node.Config) {
		c.Audit.Export = []export.Config{{Name: "siem", File: filepath.Join(t.TempDir(), "audit.jsonl")}}
	})
	exporting.Start()

	mesh.Eventually("the leader warns about the missing audit export", func() bool {
		return slices.ContainsFunc(mesh.Status().Warnings,
			func(w *iapmeshv1.Warning) bool { return w.Code == diag.WarnAuditExportMissing })
	})

	owner := signIn(t, mesh, mesh.In("eu-west"), ana)
	owner.sees("/", "eu-west-1 lacks an audit export")
	owner.sees("/nodes/"+exporting.NodeID()+"/stop", "nothing sends the records on eu-west-1")
}
