package etcdstore

import "github.com/iapmesh/iapmesh/cluster/store"

// Lacks reports whether, according to the epoch key's value, the commit at r is missing from the history.
func Lacks(value string, r store.Revision) bool {
	e, err := parseEpochs([]byte(value), 1_000_000)
	return err == nil && e.lacks(r)
}

// EpochOf parses the epoch key's value. It returns the revision that an index belongs to, and the value
// that would begin the next epoch. That value is empty if no further epoch is possible.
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

// Failure returns the store's error for a transaction that etcd failed with err.
func Failure(err error) error { return txnError(err) }
