package searchlog

import (
	"crypto/sha256"
	"fmt"
	"slices"
	"sync"
	"time"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// sameWithin is the maximum difference between the aggregators' timestamps for the same search.
	sameWithin = 30 * time.Second
	// maxMerged is how many searches a Merger remembers. Forgetting one can only cause a duplicate record.
	maxMerged = 2 * maxWaiting
)

// Merger lets a control node write one record for a search that a client sent to several aggregators. Reports
// are merged if they have the same administrator and filter, are close in time, and come from different
// aggregators. The client cannot influence this: querying the same aggregator twice always produces two
// records.
//
// The zero value is ready to use.
type Merger struct {
	mu     sync.Mutex
	recent []merged // oldest first
}

type digest = [sha256.Size]byte

type merged struct {
	key     digest
	time    time.Time
	reports map[string]digest // the ID of each aggregator's report
}

// Record calls write, unless the search that the aggregator reports has already been recorded.
func (m *Merger) Record(aggregator string, req *iapmeshv1.RecordReadingRequest, write func() error) error {
	search := req.GetSearch()
	key := sha256.Sum256(fmt.Appendf(nil, "%q %q %q", req.GetAdmin(), search.GetAction(), search.GetFilter()))
	id, began := sha256.Sum256([]byte(search.GetId())), search.GetTime().AsTime()

	// The lock covers the write, so that no report is acknowledged before its record is durable.
	m.mu.Lock()
	defer m.mu.Unlock()

	isRetry := func(s merged) bool { return s.key == key && s.reports[aggregator] == id }
	if slices.ContainsFunc(m.recent, isRetry) {
		return nil
	}

	for _, s := range m.recent {
		if s.key != key || s.time.Sub(began).Abs() > sameWithin {
			continue
		}
		if _, reported := s.reports[aggregator]; !reported {
			s.reports[aggregator] = id
			return nil
		}
	}

	if err := write(); err != nil {
		return err
	}

	m.recent = append(m.recent, merged{key: key, time: began, reports: map[string]digest{aggregator: id}})
	if len(m.recent) > maxMerged {
		m.recent = m.recent[1:]
	}
	return nil
}
