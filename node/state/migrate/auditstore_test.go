package migrate_test

import (
	"context"
	"crypto/ed25519"
	"fmt"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// proofs is a fake Fetch stream that collects the records and checkpoints that an aggregator sends for
// verification.
type proofs struct {
	grpc.ServerStream
	all []string
}

func (*proofs) Context() context.Context { return context.Background() }

func (p *proofs) Send(m *iapmeshv1.FetchResponse) error {
	if note := m.GetCheckpoint(); note != nil {
		p.all = append(p.all, string(note))
	}
	for rest := m.GetFrames(); len(rest) > 0; {
		f, n, err := audit.DecodeFrame(rest)
		if err != nil {
			return err
		}
		if rest = rest[n:]; f.Kind == audit.RecordFrame {
			p.all = append(p.all, fmt.Sprint(m.Node, f.Run, f.Seq, string(f.Body)))
		}
	}
	return nil
}

// quietCheck is a fake CheckIndex stream that discards all responses.
type quietCheck struct {
	iapmeshv1.AuditIndexService_CheckIndexServer
}

func (quietCheck) Context() context.Context                 { return context.Background() }
func (quietCheck) Send(*iapmeshv1.CheckIndexResponse) error { return nil }

func TestSampleAuditStoresAreConverted(t *testing.T) {
	t.Parallel()
	eachFormat(t, []string{"c1"}, func(t *testing.T, s *sample) {
		dir := filepath.Join(s.path("c1"), "audit")
		read := func(convert bool) []string {
			a := must.Get(collect.Open(collect.Config{Dir: dir, Mesh: "m", Node: "c1",
				Signer:  audit.SignWith(ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))),
				Peer:    func(context.Context) (string, error) { return "", nil },
				NodeKey: func(string) (ed25519.PublicKey, error) { return nil, nil },
				Convert: func() bool { return convert }, Now: func() time.Time { return time.Now().Add(48 * time.Hour) }}))
			defer a.Close()
			check(t, a.Archive(t.Context()))
			check(t, collect.IndexService{Aggregator: a}.CheckIndex(nil, quietCheck{})) // fails if anything looks damaged

			got := &proofs{}
			check(t, a.Fetch(&iapmeshv1.FetchRequest{}, got))
			for e, err := range a.Records(t.Context(), collect.Filter{Kind: audit.KindAdmin}) {
				check(t, err)
				got.all = append(got.all, e.ID.String())
			}
			return got.all
		}

		before := read(false)
		converted, reopened := read(true), read(false)
		packs := must.Get(filepath.Glob(filepath.Join(dir, "archive", "day=*", "c1", "*.parquet")))
		if len(packs) < 3 || !slices.Equal(converted, before) || !slices.Equal(reopened, before) {
			t.Errorf("got %d packs, and %d records and checkpoints before the conversion, %d after it and %d after reopening; want at least 3 packs and identical contents",
				len(packs), len(before), len(converted), len(reopened))
		}
	})
}
