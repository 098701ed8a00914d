package etcdstore

import "github.com/iapmesh/iapmesh/cluster/store"

// Lacks reports what an epoch key's value says of a commit.
func Lacks(value string, r store.Revision) bool {
	e, err := parseEpochs([]byte(value), 1_000_000)
	return err == nil && e.lacks(r)
}

// EpochOf shows the epoch key's value: which revision an index belongs to, and the value that begins the
// epoch after the present one; empty if there can be none.
func EpochOf(value []byte, modRevision, index int64) (store.Revision, string, error) {
	e, err := parseEpochs(value, modRevision)
	if err != nil {
		return store.Revision{}, "", err
	}
	next := ""
	if e.current.Epoch < 1<<63 && len(e.past)+2 <= maxEpochs {
		next = e.next(e.current.Epoch+1, 0)
	}
	return e.revision(index), next, nil
}

// Failure is the error of a transaction that etcd answered with err.
func Failure(err error) error { return txnError(err) }
