package retrylog

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	every = time.Minute
	// maxKinds limits the number of distinct records tracked, because remote peers can influence the messages
	// that raft and memberlist log.
	maxKinds = 200
)

// subjects lists the attributes that identify what a record is about. Records with the same message and
// subject are duplicates regardless of other attributes, because errors often contain numbers that change
// each time.
var subjects = []string{
	"message", "peer", "server-id", "pool", "source", "route", "segment", "task", "provider",
}

// Limit returns a logger that writes each distinct record at most once per minute. The "repeated" attribute
// on the next line gives the number of suppressed records. Debug records are not limited.
func Limit(to *slog.Logger) *slog.Logger {
	return slog.New(&handler{Handler: to.Handler(), kinds: &kinds{of: map[string]kind{}}})
}

type handler struct {
	slog.Handler
	subject string // subject attributes added by Logger.With
	*kinds
}

type kinds struct {
	mu sync.Mutex
	of map[string]kind // guarded by mu
}

type kind struct {
	until      time.Time // records are suppressed until this time
	suppressed int
}

// Handle implements slog.Handler.
func (h *handler) Handle(ctx context.Context, r slog.Record) error {
	if r.Level > slog.LevelDebug {
		var attrs []slog.Attr
		r.Attrs(func(a slog.Attr) bool { attrs = append(attrs, a); return true })
		suppressed, write := h.count(r.Level.String()+" "+r.Message+h.subject+subject(attrs), r.Time)
		if !write {
			return nil
		}
		if suppressed > 0 {
			r = r.Clone()
			r.AddAttrs(slog.Int("repeated", suppressed))
		}
	}
	return h.Handler.Handle(ctx, r)
}

func (k *kinds) count(name string, now time.Time) (suppressed int, write bool) {
	k.mu.Lock()
	defer k.mu.Unlock()

	if _, known := k.of[name]; !known && len(k.of) >= maxKinds {
		maps.DeleteFunc(k.of, func(_ string, old kind) bool { return !now.Before(old.until) })
		if len(k.of) >= maxKinds {
			name = "" // all records over the limit share one entry
		}
	}

	entry := k.of[name]
	if now.Before(entry.until) {
		entry.suppressed++
		k.of[name] = entry
		return 0, false
	}
	k.of[name] = kind{until: now.Add(every)}
	return entry.suppressed, true
}

func subject(attrs []slog.Attr) string {
	var s strings.Builder
	for _, a := range attrs {
		if slices.Contains(subjects, a.Key) {
			s.WriteString(" " + a.String())
		}
	}
	return s.String()
}

// WithAttrs implements slog.Handler.
func (h *handler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return &handler{h.Handler.WithAttrs(attrs), h.subject + subject(attrs), h.kinds}
}

// WithGroup implements slog.Handler.
func (h *handler) WithGroup(name string) slog.Handler {
	return &handler{h.Handler.WithGroup(name), h.subject, h.kinds}
}
