package export

import (
	"context"
	"errors"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// appendLine appends a record and its ID as a JSON line, in the format of `iapmesh query audit --output
// json`:
//
//	{"id":"px-1-x7k2/01988f0e5a3c9d21/42","record":{"kind":"decision",…}}
func appendLine(b []byte, e collect.Entry) []byte {
	id, _ := e.ID.MarshalText() // never fails
	b = append(append(append(b, `{"id":"`...), id...), `","record":`...)
	return append(e.Record.AppendWithContent(b), "}\n"...)
}

func lines(entries []collect.Entry) (all []byte) {
	for _, e := range entries {
		all = appendLine(all, e)
	}
	return all
}

// toStream returns a Sender that writes JSON lines to w. A write blocks if the reader has stalled, so the
// Sender abandons the writing goroutine when ctx is canceled.
func toStream(w io.Writer) Sender {
	// Catch SIGPIPE, so that writing to a closed standard output fails instead of killing the node.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	return func(ctx context.Context, entries []collect.Entry) error {
		written := make(chan error, 1)
		go func() {
			_, err := w.Write(lines(entries))
			written <- err
		}()
		select {
		case err := <-written:
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// toFile returns a Sender that appends JSON lines to a file. It reopens the file for each batch to support
// log rotation.
func toFile(path string) Sender {
	return func(_ context.Context, entries []collect.Entry) error {
		// Use O_NONBLOCK, because a named pipe without a reader would otherwise block the node's shutdown.
		f, err := os.OpenFile(path, os.O_RDWR|os.O_APPEND|os.O_CREATE|syscall.O_NONBLOCK, 0o600)
		if err != nil {
			return fault.New(fault.Unavailable, "%w", err)
		}
		if err := errors.Join(appendSynced(f, lines(entries)), f.Close()); err != nil {
			return fault.New(fault.Unavailable, "write %s: %w", path, err)
		}
		return atomicfile.SyncDir(filepath.Dir(path)) // the file may be new
	}
}

// appendSynced appends data to f and syncs it. It first adds a newline if a power failure or a full disk left
// the last line incomplete.
func appendSynced(f *os.File, data []byte) error {
	info, err := f.Stat()
	if err != nil {
		return err
	}
	if !info.Mode().IsRegular() {
		return errors.New("it is not a regular file")
	}

	if size := info.Size(); size > 0 {
		last := make([]byte, 1)
		if _, err := f.ReadAt(last, size-1); err != nil {
			return err
		}
		if last[0] != '\n' {
			data = append([]byte{'\n'}, data...)
		}
	}

	if _, err := f.Write(data); err != nil {
		return err
	}
	return f.Sync()
}
