package integration_test

import (
	"context"
	"crypto/ed25519"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/bootstrap"
	"github.com/iapmesh/iapmesh/node/control/restore/backup"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestMeshRecoversWhenAllAuditSpoolsAreFull(t *testing.T) {
	t.Parallel()
	ctx, m := t.Context(), nodetest.Start(t, "eu-west", "us-east", "ap-south")

	check := func(what string, err error) {
		t.Helper()
		if err != nil {
			t.Fatalf("%s: %v", what, err)
		}
	}

	m.Apply("{kind: Route, name: open, hosts: [" + nodetest.EchoHost + "], path: /open, answer: {status: 200}, identity_providers: [dev], allow: [{anyone: true}]}")
	rest := []*nodetest.Region{m.In("us-east"), m.In("ap-south")}
	for _, r := range rest {
		r.Stop()
		r.Configure(func(c *node.Config) { c.Audit = node.Audit{SegmentBytes: 300 << 10, MaxBytes: 600 << 10} })
		r.Start()
		r.AwaitReady()
	}

	user := rest[0].SignIn("ana@example.com")
	m.In("eu-west").Stop() // the only aggregator

	client, err := m.Profile().Dial()
	check("dial", err)
	defer client.Close()
	client.Patience = nodetest.Patience
	leader := rpc.Conn(func(ctx context.Context, f rpc.Func) error { return client.Call(ctx, f) })
	config := profile.ServiceClient[iapmeshv1.ConfigServiceClient](leader)
	admins := profile.ServiceClient[iapmeshv1.AdminServiceClient](leader)

	for _, r := range rest {
		m.Eventually("user requests have filled the node's audit spool", func() bool {
			status := http.StatusOK
			for i := 0; i < 100 && status == http.StatusOK; i++ {
				status = user.Poll(r, nodetest.EchoHost, "/open/"+strings.Repeat("x", 7000))
			}
			return status == http.StatusServiceUnavailable
		})
	}
	m.Save("before")

	// Make each node the leader in turn, until administrative changes have used up the space that its spool
	// reserves for them.
	setSecret := func() error {
		_, err := config.SetSecret(ctx, &iapmeshv1.SetSecretRequest{Name: "s", Value: []byte("x")})
		return err
	}
	for _, r := range rest {
		m.Eventually("a full reserve on "+r.Name, func() bool {
			if _, err := m.TryTransferLeadership(r.Name + "-1"); err != nil {
				return false
			}
			for range 10 {
				_, err := config.Apply(ctx, &iapmeshv1.ApplyRequest{Reason: strings.Repeat("<", keyring.MaxReason)})
				check("apply nothing", err)
			}
			return fault.Is(setSecret(), fault.Exhausted) && m.Leader() == r
		})
	}

	newCSR := func() []byte {
		_, key, err := ed25519.GenerateKey(nil)
		check("make a key", err)
		csr, err := keyring.NewCSR(key)
		check("make a request", err)
		return csr
	}
	issueOwner := func() error {
		_, err := admins.IssueAdmin(ctx, &iapmeshv1.IssueAdminRequest{Name: "second", Csr: newCSR(),
			Role: iapmeshv1.AdminRole_ADMIN_ROLE_OWNER})
		return err
	}

	m.Eventually("saving a snapshot is refused with Exhausted", func() bool { // a snapshot has the shortest audit record, so it is the last to be refused
		_, err := backup.Save(ctx, client)
		return fault.Is(err, fault.Exhausted)
	})
	if err := issueOwner(); !fault.Is(err, fault.Exhausted) {
		t.Fatalf("issue an owner's profile with full spools: got error %v, want Exhausted", err)
	}

	m.RevokeWithoutWaiting(&nodetest.Session{Subject: "dev/eve"})
	_, _, err = bootstrap.RecoverOwner(ctx, rest[0].Config(), &iapmeshv1.RecoverOwnerRequest{Name: "rescue", Csr: newCSR()})
	check("recover an owner", err)
	m.Eventually("the leadership is transferred", func() bool { _, err := m.TryTransferLeadership(""); return err == nil })
	m.UseKey("rescue", iapmeshv1.Role_ROLE_AGGREGATOR)
	aggregator := m.AddNodeBy(rest[0], "rescue", "aggregator")

	m.Eventually("the leader accepts changes again", func() bool { return setSecret() == nil })

	for _, action := range []string{"snapshot.save", "revoke.user", "admin.recover", "control.transfer-request", "key.issue"} {
		m.Eventually("the record of "+action, func() bool {
			return slices.ContainsFunc(aggregator.Records(&iapmeshv1.QueryRequest{}), func(r *iapmeshv1.QueryResponse) bool {
				record, err := audit.Decode(r.Record)
				return err == nil && record.Kind != audit.KindForged && record.Detail["action"] == action
			})
		})
	}

	for _, r := range rest {
		m.Eventually("the node serves users again", func() bool { return r.Visit(nodetest.EchoHost, "/open/").StatusCode == http.StatusOK })
	}
}
