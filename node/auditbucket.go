package node

import (
	"errors"
	"math"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func (c *Config) validateBucket() error {
	if c.Audit.Bucket == (collect.Bucket{}) {
		return nil
	}
	err := c.Audit.Bucket.Validate("audit.bucket")
	if !c.HasRole(keyring.RoleAggregator) {
		err = errors.Join(err, fault.New(fault.Invalid, "audit.bucket: only a node with the aggregator role "+
			"stores the audit log"))
	}
	return err
}

// hasLeft reports whether an aggregator is gone for good. One that is down or quarantined may come back, and
// its retention still counts.
func (a *assembly) hasLeft(id string) bool {
	now := a.env.Now()
	age, known := a.freshness.Age() // before the view, which is then at least as new
	v := a.source.Load()
	if v == nil {
		return false
	}
	if !known {
		age = math.MaxInt64
	}
	return a.strangers.haveLeft(id, v.Keyring.Node(id), now, age)
}

// strangers are aggregators that the audit store knows and the view does not.
type strangers struct {
	mu    sync.Mutex
	since map[string]time.Time
}

// haveLeft takes a node's record, which may be nil, from a view of the given age. A stranger was lost in a
// restore, or has only just joined or got its role. A view that is newer than the first question tells which.
func (s *strangers) haveLeft(id string, n *keyring.Node, now time.Time, age time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if n != nil && (n.State.Final() || n.HasRole(keyring.RoleAggregator)) {
		delete(s.since, id)
		return n.State.Final()
	}
	if s.since == nil {
		s.since = map[string]time.Time{}
	}
	if s.since[id].IsZero() {
		s.since[id] = now
	}
	return age < min(now.Sub(s.since[id]), time.Minute)
}

// bucketTrouble returns nil if there is none. Without a view, it is not known whether the bucket is in use.
func (a *assembly) bucketTrouble() *iapmeshv1.BucketTrouble {
	if a.collector == nil || a.source.Load() == nil {
		return nil
	}
	since, err := a.collector.BucketTrouble()
	if err == nil {
		return nil
	}
	text, _, _ := strings.Cut(err.Error(), "\n") // the first of several
	const kept = 290                             // the leader keeps 300 bytes, and the cause stands last
	if len(text) > kept {
		text = "... " + text[len(text)-kept:]
	}
	return &iapmeshv1.BucketTrouble{Error: strings.ToValidUTF8(text, ""), Since: state.Stamp(since)}
}
