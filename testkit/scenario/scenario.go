// Package scenario provides steps that the mesh tests of several packages share.
package scenario

import (
	"context"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/verify"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/session"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// WithEntrance returns the mesh's configuration with the entrance enabled and all upstreams in the region
// "plant".
func WithEntrance(mesh *nodetest.Mesh, name string) string {
	return strings.NewReplacer("name: mesh\n", "name: mesh\nentrance: "+name+"\n",
		"upstreams: [{", "upstreams: [{region: plant, ").Replace(mesh.Configuration())
}

// Decode returns the audit record in a response.
func Decode(t *testing.T, r *iapmeshv1.QueryResponse) audit.Record {
	t.Helper()
	record, err := audit.Decode(r.Record)
	if err != nil {
		t.Fatal(err)
	}
	return record
}

// AwaitEmptyOutbox waits until a proxy has delivered its sign-ins and sign-outs to the leader.
func AwaitEmptyOutbox(mesh *nodetest.Mesh, r *nodetest.Region) {
	mesh.Eventually("the outbox of "+r.Name+" is empty", func() bool {
		files, err := os.ReadDir(filepath.Join(r.DataDir(), "outbox"))
		return err == nil && len(files) == 0
	})
}

// CopyOfSession returns a client that keeps using a browser's current cookies, even after a sign-out.
func CopyOfSession(t *testing.T, mesh *nodetest.Mesh, jar http.CookieJar) *nodetest.Session {
	t.Helper()
	echo := &url.URL{Scheme: "https", Host: nodetest.EchoHost, Path: "/"}
	cookies := jar.Cookies(echo)
	if !slices.ContainsFunc(cookies, func(c *http.Cookie) bool { return c.Name == session.CookieName }) {
		t.Fatal("the browser has no session cookie to copy")
	}

	for _, c := range cookies {
		c.Path, c.Secure = "/", true
	}
	s := mesh.Program("a copy of the cookies", "")
	s.Client(nil).Jar.SetCookies(echo, cookies)
	return s
}

// OutlastLeaveAfter advances the clocks until the given number of nodes have left. It uses small steps, so
// that the other nodes do not appear to have stopped reporting.
func OutlastLeaveAfter(mesh *nodetest.Mesh, leaving int) {
	step, moved := 0, time.Time{}
	mesh.Eventually("the silent proxies have left the mesh", func() bool {
		left, reported, nodes := 0, 0, mesh.Status().Nodes
		for _, n := range nodes {
			if n.Node.Reason == keyring.ReasonLeaveAfter {
				left++
			} else if n.ReportedAt.AsTime().After(moved) {
				reported++
			}
		}

		if left < leaving && reported >= len(nodes)-leaving {
			mesh.Drift(keyring.LiveWithin / 2)
			moved = mesh.Now()
			step++
			mesh.IssueKey("step-"+strconv.Itoa(step), nil) // a commit makes nodes report immediately
		}
		return left == leaving
	})
}

// ProveLog verifies the complete audit log of a node that has left.
func ProveLog(t *testing.T, mesh *nodetest.Mesh, id string) (proof *verify.Proof) {
	t.Helper()
	check := verify.Check{Only: id, Full: true}
	if err := check.AwaitEnds(t.Context(), mesh.TryStatus); err != nil {
		t.Fatal(err)
	}

	aggregator := mesh.Regions()[0].Node()
	if err := mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, _ ...grpc.CallOption) error {
		check.Aggregators = []verify.Source{{Node: aggregator, Client: iapmeshv1.NewAuditServiceClient(conn)}}
		proof = check.Prove(ctx)
		return nil
	}); err != nil {
		t.Fatal(err)
	}
	return proof
}
