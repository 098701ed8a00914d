// Package objects stores immutable files, namely the audit log's packs and index files, in a directory or a
// bucket.
package objects

import (
	"context"
	"io"
)

// Object identifies a stored file. Its name is a slash-separated path.
type Object struct {
	Name string
	Size int64
}

// Store holds immutable objects, so a name always refers to the same content. An error matches fs.ErrNotExist
// if and only if the object is missing.
type Store interface {
	// Put stores an object atomically, so readers never see a partial object. If it returns nil, the object is
	// durable.
	Put(ctx context.Context, o Object, content io.ReaderAt) error
	// Open returns a reader for the object that is valid until ctx is done. A missing object may not be
	// reported until the first read.
	Open(ctx context.Context, o Object) (Reader, error)
	// List returns the objects whose names start with prefix, sorted by name.
	List(ctx context.Context, prefix string) ([]Object, error)
	// Delete removes an object. Deleting a missing object is not an error.
	Delete(ctx context.Context, name string) error
}

// Reader provides random access to an object. It is safe for concurrent use.
type Reader interface {
	io.ReaderAt
	io.Closer
}
