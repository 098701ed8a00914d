package integration_test

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/pem"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/restore/backup"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// storedProfile models an owner's profile file. Copying the value is like copying the file.
type storedProfile struct {
	t    *testing.T
	file profile.Profile
}

func issueStoredProfile(t *testing.T, mesh *nodetest.Mesh, name string) storedProfile {
	t.Helper()
	_, key, err := ed25519.GenerateKey(nil)
	must.Do(t, err)

	p := storedProfile{t, *mesh.Profile()}
	resp := callWith(p, iapmeshv1.AdminServiceClient.IssueAdmin, &iapmeshv1.IssueAdminRequest{
		Name: name, Csr: must.Get(keyring.NewCSR(key)), Role: iapmeshv1.AdminRole_ADMIN_ROLE_OWNER})

	block := &pem.Block{Type: "PRIVATE KEY", Bytes: must.Get(x509.MarshalPKCS8PrivateKey(key))}
	p.file.Name, p.file.Key = name, string(pem.EncodeToMemory(block))
	p.file.Certificate = profile.CertificatePEM(resp.Certificate)
	return p
}

func (p storedProfile) dial() *profile.Client {
	p.t.Helper()
	client, err := p.file.Dial()
	must.Do(p.t, err)
	client.Patience = nodetest.Patience
	return client
}

func callWith[S, Req, Resp any](
	p storedProfile, method func(S, context.Context, *Req, ...grpc.CallOption) (Resp, error), req *Req,
) Resp {
	p.t.Helper()
	client := p.dial()
	defer client.Close()

	resp, err := profile.Unary(p.t.Context(), client, method, req)
	must.Do(p.t, err)
	return resp
}

// plan reads the configuration, as Terraform does.
func (p storedProfile) plan() {
	p.t.Helper()
	callWith(p, iapmeshv1.ConfigServiceClient.GetResources, &iapmeshv1.GetResourcesRequest{})
}

func (p storedProfile) saveSnapshot() *snapshotfile.Snapshot {
	p.t.Helper()
	client := p.dial()
	defer client.Close()

	s, err := backup.Save(p.t.Context(), client)
	must.Do(p.t, err)
	return s
}

// renewed makes the calls of "iapmesh renew admin", and returns the file that the command writes.
func (p storedProfile) renewed() storedProfile {
	p.t.Helper()
	csr := must.Get(keyring.NewCSR(must.Get(p.file.PrivateKey())))
	resp := callWith(p, iapmeshv1.AdminServiceClient.RenewAdmin, &iapmeshv1.RenewAdminRequest{Csr: csr})
	callWith(p, iapmeshv1.ClusterServiceClient.GetStatus, &iapmeshv1.GetStatusRequest{Summary: true})

	p.file.Certificate = profile.CertificatePEM(resp.Certificate)
	p.file.Roots = profile.CertificatePEM(resp.Bundle...)
	return p
}

// wantProfileWarnings checks the mesh's warnings about profiles. Each wanted warning is written as "CODE
// SUBJECT".
func wantProfileWarnings(t *testing.T, mesh *nodetest.Mesh, when string, want ...string) {
	t.Helper()
	var got []string
	for _, w := range mesh.Status().Warnings {
		if w.Kind == iapmeshv1.WarningKind_WARNING_KIND_OWNER_PROFILE {
			got = append(got, w.Code+" "+w.Subject)
		}
	}

	slices.Sort(got)
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("profile warnings %s (-want +got):\n%s", when, diff)
	}
}

func TestStatusNamesExpiringProfilesThatAreInUse(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	eu := mesh.In("eu-west")
	issue := func(name string) storedProfile { return issueStoredProfile(t, mesh, name) }
	nightly, terraform, container := issue("nightly"), issue("terraform"), issue("container")
	abandoned, leaver := issue("abandoned"), issue("leaver")

	advanceClocks(mesh, 40*oneDay, eu)
	abandoned.plan()

	advanceClocks(mesh, 20*oneDay, eu)
	mesh.RenewProfile()
	nightly.saveSnapshot()
	terraform.plan()
	leaver.plan()
	container.renewed() // the renewed file is discarded, as if it were lost with the container
	wantProfileWarnings(t, mesh, "on day 60")

	advanceClocks(mesh, 20*oneDay, eu)
	container.renewed()
	eu.Stop()
	eu.Start()
	eu.AwaitReady()
	wantProfileWarnings(t, mesh, "on day 80, after a restart", "profile_copy container",
		"profile_in_use leaver", "profile_in_use nightly", "profile_in_use terraform")

	nightly.saveSnapshot()
	terraform = terraform.renewed()
	callWith(terraform, iapmeshv1.AdminServiceClient.RevokeAdmin,
		&iapmeshv1.RevokeAdminRequest{Admin: "leaver"})
	wantProfileWarnings(t, mesh, "after a renewal and a revocation", "profile_copy container",
		"profile_in_use nightly")

	advanceClocks(mesh, 20*oneDay, eu)
	wantProfileWarnings(t, mesh, "on day 100", "profile_in_use nightly")

	advanceClocks(mesh, 20*oneDay, eu)
	wantProfileWarnings(t, mesh, "on day 120")
}

func lastSnapshotMetric(r *nodetest.Region) (at time.Time, exported bool) {
	_, line, exported := strings.Cut(r.Metrics(), "\niapmesh_last_snapshot_timestamp_seconds ")
	value, _, _ := strings.Cut(line, "\n")
	seconds, _ := strconv.ParseFloat(value, 64)
	return time.Unix(int64(seconds), 0), exported
}

func TestNewLeaderKnowsTheLastSnapshotAndWhoSavedIt(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	nightly := issueStoredProfile(t, mesh, "nightly")

	client := nightly.dial()
	defer client.Close()
	_, err := backup.State(t.Context(), client) // read the state as "iapmesh migrate store" does, which must not count as a snapshot
	must.Do(t, err)
	if at, exported := lastSnapshotMetric(mesh.Leader()); exported {
		t.Errorf("last-snapshot metric before the first snapshot = %s, want it absent", at)
	}

	advanceClocks(mesh, 80*oneDay, mesh.Regions()...)
	mesh.RenewProfile()
	before := mesh.Now().Add(-time.Minute)
	// Retry, because an election can interrupt the commit that records the snapshot.
	mesh.Eventually("the snapshot is recorded", func() bool {
		nightly.saveSnapshot()
		at, _ := lastSnapshotMetric(mesh.Leader())
		return at.After(before) && slices.ContainsFunc(mesh.Status().Warnings,
			func(w *iapmeshv1.Warning) bool { return w.Subject == "nightly" })
	})

	mesh.Leader().Stop()
	mesh.Eventually("the new leader's metrics have the time of the last snapshot", func() bool {
		at, _ := lastSnapshotMetric(mesh.Leader())
		return at.After(before)
	})
	wantProfileWarnings(t, mesh, "after a failover", "profile_in_use nightly")
}
