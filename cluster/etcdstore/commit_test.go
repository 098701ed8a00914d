package etcdstore_test

import (
	"errors"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/iapmesh/iapmesh/cluster/etcdstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// The error kind matters, because the CLI signs a revocation itself only if the mesh is Unavailable.
func TestCommitOutcomeIsUnknownWhenEtcdIsOutOfSpace(t *testing.T) {
	t.Parallel()
	err := etcdstore.Failure(rpctypes.ErrNoSpace)
	if !errors.Is(err, store.ErrInDoubt) || !fault.Is(err, fault.Unavailable) {
		t.Errorf("error for ErrNoSpace = %v, of kind %v; want ErrInDoubt, of kind Unavailable", err, fault.KindOf(err))
	}
}
