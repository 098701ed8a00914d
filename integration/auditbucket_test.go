package integration_test

import (
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/buckettest"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestBucketStoresAuditLogAndOutageDoesNotAffectUsers(t *testing.T) {
	t.Parallel()
	storage := buckettest.Start(t)
	mesh := nodetest.Start(t, "eu-west")
	eu := mesh.In("eu-west")
	ana := eu.SignIn("ana@example.com")
	signIns := func() int { return len(mesh.Records(&iapmeshv1.QueryRequest{Kind: "sign_in"})) }
	mesh.Eventually("the sign-in is stored", func() bool { return signIns() > 0 })

	eu.Stop()
	var store string
	eu.Configure(func(c *node.Config) {
		store = filepath.Join(c.DataDir, node.CollectDir)
		c.Audit.Bucket = collect.Bucket{URL: "s3://" + buckettest.Bucket, Endpoint: storage.Endpoint,
			AccessKeyID: node.Credential{File: storage.KeyFile}, SecretAccessKey: node.Credential{File: storage.SecretFile}}
	})

	// A segment is closed after an hour without writes, so the test backdates the first run's segment.
	first, _ := filepath.Glob(filepath.Join(store, "*", "*", "*.segment"))
	eu.Start()
	eu.AwaitReady()
	mesh.Eventually("the first run's segment is removed from the local disk", func() bool {
		return os.IsNotExist(os.Chtimes(first[0], time.Time{}, time.Now().Add(-2*time.Hour)))
	})
	if packs, _ := filepath.Glob(filepath.Join(store, "archive", "*", "*", "*.parquet")); signIns() == 0 || packs != nil {
		t.Errorf("want the sign-in record to be served from the bucket, with no local archives; local archives = %v", packs)
	}

	storage.SetDown(true)
	mesh.Drift(31 * time.Second) // advance past the next bucket listing
	mesh.Eventually("the mesh's status warns that the bucket is unavailable", func() bool {
		return slices.ContainsFunc(mesh.Status().Warnings, func(w *iapmeshv1.Warning) bool {
			return w.Kind == iapmeshv1.WarningKind_WARNING_KIND_AUDIT_BUCKET && w.Subject == eu.NodeID() &&
				strings.Contains(w.Text, "bucket s3://"+buckettest.Bucket)
		})
	})
	eu.Serves(ana, http.StatusOK)
}
