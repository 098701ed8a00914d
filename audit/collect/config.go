package collect

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"errors"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/audit"
	nodeclock "github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// Config configures an aggregator's storage, its signing identity, and how it looks up nodes.
type Config struct {
	Dir  string
	Mesh string
	Node string // the aggregator's own name
	// Signer countersigns the checkpoints that the aggregator stores.
	Signer audit.Signer
	// Peer returns the authenticated node on the other end of a Ship stream.
	Peer func(ctx context.Context) (node string, err error)
	// NodeKey returns a node's public key, even if the node has left the mesh.
	NodeKey func(node string) (ed25519.PublicKey, error)
	// Writer returns what the mesh knows about a node, or nil if the node is unknown. It is used to ensure that
	// a node can only write records about itself. If Writer is nil, every record is read as it was written.
	Writer func(node string) *audit.Writer
	// Trusted reports whether a node may write without limits. Only a small amount of data is accepted from an
	// untrusted node (see maxRemainder). If nil, all nodes are trusted.
	Trusted func(node string) bool
	// Convert reports whether closed segments should be converted to indexed packs. Releases before 0.3 cannot
	// read such a store. Once conversion has started, it cannot be turned off. If nil, conversion does not
	// start.
	Convert func() bool
	// Bucket stores the packs and index files instead of Dir, and is shared by all aggregators that configure
	// it. It takes effect permanently once Convert returns true. The zero value means no bucket.
	Bucket Bucket
	// Left reports whether an aggregator has left the mesh. Such an aggregator stops acknowledging records, its
	// retention policy is ignored, and the others take over its objects in the bucket. If nil, no aggregator
	// has left.
	Left func(node string) bool

	SegmentBytes int64 // size above which a segment is closed; 64 MiB if zero
	MaxPending   int   // maximum bytes per run waiting for a checkpoint; 256 MiB if zero

	Keep      time.Duration // age at which DeleteOld deletes records; no limit if zero
	KeepBytes int64         // store size above which DeleteOld deletes the oldest records; no limit if zero

	Logger     *slog.Logger
	Registerer prometheus.Registerer // if nil, metrics are not registered
	Now        func() time.Time      // time.Now if nil
	Clock      *nodeclock.Clock      // tracks how reliable Now is; if nil, a new clock is started
}

func (c *Config) fill() {
	c.SegmentBytes = cmp.Or(c.SegmentBytes, 64<<20)
	c.MaxPending = cmp.Or(c.MaxPending, 256<<20)
	fallback.Logger(&c.Logger)
	fallback.Clock(&c.Now)
	c.Clock = nodeclock.Or(c.Clock, c.Now)
}

// Validate returns an error that lists every problem with the configuration.
func (c Config) Validate() error {
	var errs []error
	check := func(ok bool, text string) {
		if !ok {
			errs = append(errs, fault.New(fault.Invalid, "aggregator: %s", text))
		}
	}

	check(c.Dir != "", "dir: empty")
	check(audit.CheckName(c.Mesh) == nil, "mesh: no name")
	check(audit.CheckName(c.Node) == nil, "node: no name")
	check(c.Signer != nil, "signer: none")
	check(c.Peer != nil, "peer: none")
	check(c.NodeKey != nil, "node_key: none")
	check(c.SegmentBytes >= 0 && c.MaxPending >= 0 && c.KeepBytes >= 0, "sizes: negative")
	check(c.Keep >= 0, "keep: negative")
	if c.Bucket != (Bucket{}) {
		errs = append(errs, c.Bucket.Validate("aggregator: bucket"))
	}
	return errors.Join(errs...)
}
