// Package objects stores files that never change, in a directory or in a bucket: the packs and the index of
// the audit log.
package objects

import (
	"context"
	"io"
)

// Object is a stored file. Slashes separate the parts of its name.
type Object struct {
	Name string
	Size int64
}

// Store holds objects. One name always stands for the same content. An error that is about a missing object
// matches fs.ErrNotExist; no other error does.
type Store interface {
	// Put stores an object. If it returns nil, the object is durable. Nobody ever sees a part of it.
	Put(ctx context.Context, o Object, content io.ReaderAt) error
	// Open returns a reader of the object, which works until ctx ends. That the object is missing may only
	// show when it is read.
	Open(ctx context.Context, o Object) (Reader, error)
	// List returns the objects whose names begin with prefix, in order of name.
	List(ctx context.Context, prefix string) ([]Object, error)
	// Delete removes an object. That it is missing is no error.
	Delete(ctx context.Context, name string) error
}

// Reader reads parts of an object, also for several goroutines at once.
type Reader interface {
	io.ReaderAt
	io.Closer
}
