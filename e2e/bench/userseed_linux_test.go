package bench_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"log/slog"
	mathrand "math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	seededTeams     = 1000
	groupsPerUser   = 10
	seededTokenSize = 300
)

func seededEmail(i int) string { return fmt.Sprintf("person%06d@example.com", i) }

func seededTeam(i int) string { return fmt.Sprintf("dev/team-%03d", i%seededTeams) }

// seededSignIn returns the sign-in of a user who belongs to dev/staff and nine random teams.
func seededSignIn(i int, random *mathrand.Rand, view *state.View) *iapmeshv1.SignIn {
	groups := []string{"dev/staff"}
	for len(groups) < groupsPerUser {
		if team := seededTeam(random.Int()); !slices.Contains(groups, team) {
			groups = append(groups, team)
		}
	}
	slices.Sort(groups)

	now := state.Stamp(time.Now().Truncate(time.Second))
	return &iapmeshv1.SignIn{
		SessionId: rand.Text(), RenewalKey: rand.Text(), ProviderSession: rand.Text(), Browser: rand.Text(),
		RefreshToken: strings.Repeat("t", seededTokenSize), SourceAddress: "203.0.113.24",
		Revision: state.RevisionProto(view.Revision), SignedInAt: now, CheckedAt: now,
		Identity: &iapmeshv1.UserIdentity{Subject: "dev/" + rand.Text()[:20], Email: seededEmail(i),
			Name: fmt.Sprint("Person Number ", i), Groups: groups, Amr: []string{"pwd"}, AuthTime: now,
			Device: &iapmeshv1.Device{Authority: "laptops", Id: seededDevice(i), Serial: fmt.Sprintf("%x", i+1),
				Ca: view.Config.DeviceCAs[0].Fingerprint, Until: state.Stamp(time.Now().Add(24 * time.Hour))}},
	}
}

func seededDevice(i int) string { return fmt.Sprintf("C%06d", i) }

// batchedRecords combines writes, so that seeding does not wait for the disk once for each user.
type batchedRecords struct {
	*raftstore.Store
	pending store.Txn
}

func (b *batchedRecords) WriteRecords(ctx context.Context, t store.Txn) error {
	if len(b.pending.Puts)+len(t.Puts) > store.MaxOps {
		if err := b.flush(ctx); err != nil {
			return err
		}
	}
	b.pending.Term, b.pending.Puts = t.Term, append(b.pending.Puts, t.Puts...)
	return nil
}

func (b *batchedRecords) flush(ctx context.Context) error {
	t := b.pending
	b.pending = store.Txn{}
	return b.Store.WriteRecords(ctx, t)
}

// seedUsers writes one sign-in for each user into the data directory of the stopped control node.
func (c *company) seedUsers(users int) {
	c.T.Helper()
	id, err := identity.Read(c.T.Context(), node.SealedDirectory(c.control.Data, nil, 0))
	if err != nil {
		c.T.Fatal(err)
	}

	config := raftstore.Config{Dir: filepath.Join(c.control.Data, node.RaftDir), NodeID: id.NodeID,
		Seal: id.Sealer, Logger: slog.New(slog.DiscardHandler)}
	err = raftstore.RunAlone(c.T.Context(), config, c.control.API, func(ctx context.Context, s *raftstore.Store) error {
		return writeSignIns(ctx, s, id, users)
	})
	if err != nil {
		c.T.Fatal(err)
	}
}

func writeSignIns(ctx context.Context, s *raftstore.Store, id *identity.Identity, users int) error {
	member, err := id.Member()
	if err != nil {
		return err
	}
	at, err := s.Commit(ctx, store.Txn{Deletes: []string{"absent"}}) // an empty commit, whose revision reveals the current term
	if err != nil {
		return err
	}

	var following sync.WaitGroup
	defer following.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	quiet := slog.New(slog.DiscardHandler)
	source := state.NewSource(s, quiet)
	following.Go(func() { _ = source.Run(ctx) })
	view, err := source.WaitRevision(ctx, at)
	if err != nil {
		return err
	}

	proxies := slices.DeleteFunc(slices.Clone(view.Keyring.NodesByRegion()),
		func(n *keyring.Node) bool { return !n.HasRole(keyring.RoleProxy) })
	records, random := &batchedRecords{Store: s}, mathrand.New(mathrand.NewPCG(1, 2))
	leader := signins.New(signins.Config{Records: records, Views: source, Secrets: member, Logger: quiet,
		Now: time.Now, Leading: func() (store.Term, time.Time) { return store.Term(at.Term), time.Time{} }})
	for i := range users {
		if err := leader.Keep(ctx, proxies[i%len(proxies)], seededSignIn(i, random, view)); err != nil {
			return err
		}
	}

	if err := records.flush(ctx); err != nil {
		return err
	}
	return s.WriteSnapshot(ctx)
}
