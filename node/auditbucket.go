package node

import (
	"errors"
	"strings"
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
		err = errors.Join(err, fault.New(fault.Invalid, "audit.bucket: only a node with the role aggregator "+
			"stores the audit log"))
	}
	return err
}

// hasLeft reports whether an aggregator is gone for good. One that is down or quarantined may come back, and
// its retention still counts. One that the view lacks was lost in a restore, unless the view is old.
func (a *assembly) hasLeft(id string) bool {
	v := a.source.Load()
	if v == nil {
		return false
	}
	if n := v.Keyring.Nodes[id]; n != nil {
		return n.State == keyring.NodeLeft || n.State == keyring.NodeRevoked || !n.HasRole(keyring.RoleAggregator)
	}
	age, known := a.freshness.Age()
	return known && age < time.Minute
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
