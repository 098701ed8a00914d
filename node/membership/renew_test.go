package membership

import (
	"bytes"
	"context"
	"log/slog"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
)

func mustSucceed(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// newMembership returns the Membership of a node with a freshly issued certificate and no reachable leader.
func newMembership(t *testing.T, logger *slog.Logger) *Membership {
	t.Helper()
	dir := t.TempDir()
	id, err := identity.Open(t.Context(), identity.Config{Name: "n", Region: "r", Roles: []string{"control"},
		Directory: seal.Directory{Path: dir, URLs: []string{seal.KeyFileURL(filepath.Join(dir, "seal.key"))}}})
	mustSucceed(t, err)

	now := time.Now()
	authority, key, err := keyring.NewAuthority(nil, now, "mesh.test")
	mustSucceed(t, err)
	der, err := keyring.NewCSR(id.NodeKey())
	mustSucceed(t, err)
	csr, err := keyring.ParseCSR(der)
	mustSucceed(t, err)
	leaf, err := keyring.IssueNode(authority, key, csr,
		keyring.NodeTemplate{TrustDomain: "mesh.test", Region: "r", NodeID: "n-1", Control: true, Now: now})
	mustSucceed(t, err)

	mustSucceed(t, id.Enroll("n-1", "m-1", "mesh.test", revision.Revision{Epoch: 1},
		identity.Contact{Certificate: leaf.Raw, Bundle: [][]byte{authority.Certificate.Raw}}))
	own, err := id.Present()
	mustSucceed(t, err)

	source := new(state.Source)
	m, err := New(Config{Identity: id, Presented: own, Source: source, Freshness: state.NewFreshness(source, nil),
		Leader: &leaderclient.Client{ControlNodes: id.ControlNodes}, Logger: logger, Now: time.Now})
	mustSucceed(t, err)
	return m
}

func TestCertificateRenewsAtTwoThirdsOfLifetimeWithJitter(t *testing.T) {
	t.Parallel()
	m := newMembership(t, slog.New(slog.DiscardHandler))
	leaf := m.Presented.Certificate().Leaf
	life := leaf.NotAfter.Sub(leaf.NotBefore)
	issued := leaf.NotBefore.Add(keyring.BackDate)

	seen := map[time.Duration]bool{}
	for range 1000 {
		plan := planRenewal(leaf)
		due := keyring.BackDate + plan.left(issued)
		if due < life*56/100 || due > life*77/100 {
			t.Fatalf("renewal is due after %v of a lifetime of %v, want between 56%% and 77%% of it", due, life)
		}
		seen[due.Truncate(time.Minute)] = true
	}

	if len(seen) < 100 {
		t.Errorf("1000 renewal plans fall on %d different minutes, want at least 100 so that nodes do not renew together",
			len(seen))
	}

	plan := planRenewal(leaf)
	if due := plan.left(leaf.NotAfter.Add(time.Hour)); due != 0 {
		t.Errorf("renewal of an expired certificate is due in %v, want 0", due)
	}
}

// An expired node cannot learn of its expiry from its view, because no control node lets it follow. Only
// the leader's response to its reports can tell it.
func TestNodeRenewsWhenLeaderReportsItExpired(t *testing.T) {
	t.Parallel()
	var log bytes.Buffer
	m := newMembership(t, slog.New(slog.NewTextHandler(&log, nil)))
	issued := m.Presented.Certificate().Leaf.NotBefore
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		m.Now, m.expired = func() time.Time { return issued.Add(time.Since(began)) }, make(chan struct{}, 1)
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() { ended <- m.keepRenewing(ctx, time.Time{}) }()

		time.Sleep(time.Hour)
		synctest.Wait()
		if log.Len() > 0 {
			t.Errorf("the node tried to renew long before renewal was due, want an empty log: %s", &log)
		}

		for range 2 {
			wait.Signal(m.expired)
			time.Sleep(2 * time.Minute)
		}
		cancel()

		mustSucceed(t, <-ended)
		if !strings.Contains(log.String(), "cannot renew this node's certificate") { // the attempt fails because there is no leader
			t.Error("the log has no \"cannot renew this node's certificate\" line, want a renewal attempt after the expiry signal")
		}
		if first, rest, _ := strings.Cut(log.String(), "\n"); !strings.Contains(first, "level=INFO") ||
			!strings.Contains(rest, `level=WARN msg="cannot renew this node's certificate"`) {
			t.Errorf("want the first failure at INFO, and warnings when it persists:\n%s", &log)
		}
	})
}
