package store_test

import (
	"context"
	"fmt"
	"log"
	"os"
	"path/filepath"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring/seal"
)

// This example shows how a guard prevents a lost update.
func Example() {
	err := withStore(func(ctx context.Context, s store.Store) error {
		// A guard without a revision requires the key to be absent.
		created, err := s.Commit(ctx, store.Txn{
			Guards: []store.Guard{{Key: "color"}},
			Puts:   []store.Entry{{Key: "color", Value: []byte("red")}},
		})
		if err != nil {
			return err
		}

		// Two writers try to replace the same revision. Only the first succeeds.
		for _, color := range []string{"green", "blue"} {
			_, err := s.Commit(ctx, store.Txn{
				Guards: []store.Guard{{Key: "color", Revision: created}},
				Puts:   []store.Entry{{Key: "color", Value: []byte(color)}},
			})
			switch {
			case err == nil:
				fmt.Println(color, "was committed")
			case fault.Is(err, fault.Conflict):
				fmt.Println(color, "conflicts")
			default:
				return err
			}
		}

		// Sync and Wait make the next read linearizable.
		latest, err := s.Sync(ctx)
		if err != nil {
			return err
		}
		if err := s.Wait(ctx, latest); err != nil {
			return err
		}
		entry, err := s.Get(ctx, "color")
		if err != nil {
			return err
		}
		fmt.Printf("the color is %s\n", entry.Value)
		return nil
	})
	if err != nil {
		log.Fatal(err)
	}
	// Output:
	// green was committed
	// blue conflicts
	// the color is green
}

// withStore calls f with a single-member Raft store in a temporary directory. The store uses no network.
func withStore(f func(context.Context, store.Store) error) error {
	dir, err := os.MkdirTemp("", "store-example")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)

	ctx := context.Background()
	sealer, err := seal.Create(ctx, dir, []string{"file://seal.key"})
	if err != nil {
		return err
	}

	config := raftstore.Config{Dir: filepath.Join(dir, "raft"), NodeID: "control-1", Seal: sealer}
	return raftstore.RunAlone(ctx, config, "control-1:7443",
		func(ctx context.Context, s *raftstore.Store) error { return f(ctx, s) })
}
