package spool

import (
	"cmp"
	"crypto/ed25519"
	"errors"
	"io"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
)

const (
	minSegment = 4 * audit.MaxFrame
	noteRoom   = audit.FrameHeader + audit.MaxNote // reserved for a checkpoint at the end of each segment
)

// Config configures a spool's location, owner and size limits.
type Config struct {
	Dir string // created with mode 0700
	// Node and Mesh identify the log in checkpoints. Node and Region are the defaults for records that leave
	// them empty.
	Node, Region, Mesh string
	Signer             audit.Signer

	SegmentBytes int64 // size of a segment file; default 64 MiB, minimum slightly over 256 KiB
	MaxBytes     int64 // total size of all segments; default 1 GiB, minimum two segments
	Reserve      int64 // bytes reserved for denials, leader actions and gaps; default 1/16 of a segment

	Logger     *slog.Logger
	Registerer prometheus.Registerer // if nil, metrics are not registered
	Now        func() time.Time      // defaults to time.Now

	// Writing, if not nil, is called before each write, and the function that it returns is called afterwards.
	// It is used to time writes.
	Writing func() (done func())
	// OpenFile opens segment files. If nil, os.OpenFile is used. Tests override it to simulate disk failures.
	OpenFile func(path string, flag int) (File, error)
}

// File is an open segment file.
type File interface {
	io.ReaderAt
	io.WriterAt
	io.Closer
	Sync() error // flushes data and essential metadata, with fdatasync where available
}

func (c *Config) fill() {
	c.SegmentBytes = cmp.Or(c.SegmentBytes, 64<<20)
	c.MaxBytes = cmp.Or(c.MaxBytes, max(1<<30, 2*c.SegmentBytes))
	c.Reserve = cmp.Or(c.Reserve, c.SegmentBytes/16)
	fallback.Logger(&c.Logger)
	fallback.Clock(&c.Now)
	if c.OpenFile == nil {
		c.OpenFile = openFile
	}
}

// Validate reports all problems in the configuration. Sizes that are zero are replaced with their defaults
// first.
func (c Config) Validate() error {
	c.fill()
	var errs []error
	check := func(ok bool, format string, args ...any) {
		if !ok {
			errs = append(errs, fault.New(fault.Invalid, "spool: "+format, args...))
		}
	}
	check(c.Dir != "", "dir: empty")
	check(c.Node != "", "node: empty")
	check(c.Mesh != "", "mesh: empty")
	check(c.Signer != nil && len(c.Signer.Public()) == ed25519.PublicKeySize, "signer: no Ed25519 key")
	for _, err := range fault.List(c.ValidateSizes()) {
		check(false, "%w", err)
	}
	check(c.Reserve >= 0 && c.Reserve <= c.SegmentBytes/2, "reserve: %d, expected at most "+
		"half a segment", c.Reserve)
	return errors.Join(errs...)
}

// ValidateSizes is like Validate, but checks only SegmentBytes and MaxBytes.
func (c Config) ValidateSizes() error {
	c.fill()
	var errs []error
	if c.SegmentBytes < minSegment || c.SegmentBytes > 1<<30 {
		errs = append(errs, fault.New(fault.Invalid, "segment_bytes: %d, expected %d to %d", c.SegmentBytes,
			minSegment, 1<<30))
	}
	if c.MaxBytes < 2*c.SegmentBytes {
		errs = append(errs, fault.New(fault.Invalid, "max_bytes: %d, expected at least two segments of %d",
			c.MaxBytes, c.SegmentBytes))
	}
	return errors.Join(errs...)
}
