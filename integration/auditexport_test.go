package integration_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit/export"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// exportWarning returns the text of the warning with this code, or "".
func exportWarning(mesh *nodetest.Mesh, code string) string {
	for _, w := range mesh.Status().Warnings {
		if w.Code == code {
			return w.Text
		}
	}
	return ""
}

func TestNewAggregatorWarnsUntilItExportsItsRecords(t *testing.T) {
	t.Parallel()
	exportTo := func(file string) func(*node.Config) {
		return func(c *node.Config) { c.Audit.Export = []export.Config{{Name: "siem", File: file}} }
	}
	mesh := nodetest.StartWith(t, exportTo(filepath.Join(t.TempDir(), "eu.jsonl")), "eu-west")
	key := mesh.IssueKey("aggregators", func(r *iapmeshv1.IssueKeyRequest) {
		r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_AGGREGATOR}
	})
	added := mesh.AddNodeWith("us-east", nodetest.NodeOptions{Key: key, Roles: []string{"aggregator"}})
	proxy := mesh.AddNodeWith("edge", nodetest.NodeOptions{Region: "us-east"})

	mesh.In("eu-west").SignIn("ana@example.com").Get(proxy, nodetest.EchoHost, "/before-the-export")
	mesh.Eventually("the new aggregator has the request", func() bool {
		return slices.ContainsFunc(added.Records(&iapmeshv1.QueryRequest{}), func(r *iapmeshv1.QueryResponse) bool {
			return strings.Contains(string(r.Record), "/before-the-export")
		})
	})
	mesh.Eventually("the mesh's status warns that the new aggregator lacks the export", func() bool {
		return strings.Contains(exportWarning(mesh, diag.WarnAuditExportMissing), "lacks the audit export siem")
	})

	file := filepath.Join(t.TempDir(), "us.jsonl")
	added.Stop()
	added.Configure(exportTo(file))
	added.Start()
	mesh.Eventually("the earlier request is exported, and the warning is gone", func() bool {
		eu, _ := os.ReadFile(mesh.In("eu-west").Config().Audit.Export[0].File) // the proxy may have fallen back to this aggregator
		us, _ := os.ReadFile(file)
		return strings.Contains(string(eu)+string(us), "/before-the-export") &&
			exportWarning(mesh, diag.WarnAuditExportMissing) == ""
	})
}

func TestStalledExportWarnsWithoutSecretsUntilItDelivers(t *testing.T) {
	t.Parallel()
	var up atomic.Bool
	siem := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {
		if !up.Load() {
			panic(http.ErrAbortHandler) // abort the connection, because net/http then quotes the URL in the client's error
		}
	}))
	t.Cleanup(siem.Close)
	mesh := nodetest.StartWith(t, func(c *node.Config) {
		c.Audit.Export = []export.Config{{Name: "siem", OCSF: siem.URL + "/hunter2?key=hunter2"}}
	}, "eu-west")

	var text string
	mesh.Eventually("the mesh's status warns that the export is stalled", func() bool {
		if text = exportWarning(mesh, diag.WarnAuditExportStalled); text == "" {
			mesh.Drift(5 * time.Second)
		}
		return strings.Contains(text, "waiting: send to "+siem.Listener.Addr().String())
	})
	if strings.Contains(text, "hunter2") {
		t.Errorf("the warning contains the secret from the export's URL, want it left out: %s", text)
	}

	up.Store(true)
	mesh.Eventually("the warning about the stalled export is gone", func() bool {
		return exportWarning(mesh, diag.WarnAuditExportStalled) == ""
	})
}

func TestStoppingAggregatorExportsItsLastRecords(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "audit.jsonl")
	mesh := nodetest.StartWith(t, func(c *node.Config) {
		c.Audit.Export = []export.Config{{Name: "siem", File: file}}
	}, "eu-west")
	eu := mesh.In("eu-west")
	ana := eu.SignIn("ana@example.com")

	// Retry, because on an overloaded machine the drain can time out. If the node did not drain at all, no
	// attempt would succeed.
	path := "/last"
	mesh.Eventually("a request just before the stop is exported", func() bool {
		path += "x"
		ana.Get(eu, nodetest.EchoHost, path)
		eu.Stop()
		exported, _ := os.ReadFile(file)
		eu.Start()
		eu.AwaitReady()
		return strings.Contains(string(exported), path)
	})
}

// Only the final report can tell the leader whether the last records were exported.
func TestStoppingAggregatorReportsUnexportedRecordsToLeader(t *testing.T) {
	t.Parallel()
	var down atomic.Bool
	siem := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		if down.Load() {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	}))
	t.Cleanup(siem.Close)

	mesh := nodetest.Start(t, "eu-west")
	key := mesh.IssueKey("aggregators", func(r *iapmeshv1.IssueKeyRequest) {
		r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY, iapmeshv1.Role_ROLE_AGGREGATOR}
	})
	us := mesh.AddNodeWith("us-east", nodetest.NodeOptions{Key: key, Roles: []string{"proxy", "aggregator"}})
	ana := mesh.In("eu-west").SignIn("ana@example.com")

	us.Stop()
	us.Configure(func(c *node.Config) { c.Audit.Export = []export.Config{{Name: "siem", OCSF: siem.URL}} })

	// A final report is sent only once and can time out on an overloaded machine, so each check restarts the
	// node and is retried.
	stopsWith := func(failure bool, want func(findings string) bool) func() bool {
		return func() bool {
			down.Store(false)
			us.Start()
			us.AwaitReady()
			us.AwaitReport()

			down.Store(failure)
			ana.Get(us, nodetest.EchoHost, "/last")
			us.Stop()
			return want(removalFindings(t, mesh, us))
		}
	}
	mesh.Eventually("a clean stop leaves nothing to warn about", stopsWith(false, func(findings string) bool {
		return !strings.Contains(findings, diag.FindingUnexportedRecords)
	}))
	mesh.Eventually("the leader knows of the waiting records", stopsWith(true, func(findings string) bool {
		return strings.Contains(findings, "waiting for the audit export siem")
	}))
}

// removalFindings returns the codes and texts of the findings from a dry run of revoking the node.
func removalFindings(t *testing.T, mesh *nodetest.Mesh, r *nodetest.Region) (findings string) {
	t.Helper()
	req := &iapmeshv1.PreviewNodeRevocationRequest{Node: r.Config().Name}
	must.Do(t, mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) error {
		resp, err := iapmeshv1.NewLineageServiceClient(conn).PreviewNodeRevocation(ctx, req, opts...)
		for _, f := range resp.GetBlast().GetFindings() {
			findings += f.Code + ": " + f.Text + "\n"
		}
		return err
	}))
	return findings
}
