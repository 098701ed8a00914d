package app

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/coder/websocket"
	"golang.org/x/time/rate"

	"github.com/iapmesh/iapmesh/dev/page"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const maxMessage = 1 << 20

// webSocket echoes each message until the connection is closed or lost.
func (e *echo) webSocket(w http.ResponseWriter, r *http.Request) {
	// Allow extra origins, because behind a proxy that rewrites Host, the page's origin differs from the
	// request's host.
	origins := append([]string{"*.localhost", "*.localhost:*", "localhost:*", "127.0.0.1:*"},
		e.config.Origins...)
	conn, err := websocket.Accept(w, r, &websocket.AcceptOptions{OriginPatterns: origins})
	if err != nil {
		e.config.Logger.InfoContext(r.Context(), "WebSocket refused", "error", err)
		return // Accept has already sent the error response
	}
	defer conn.CloseNow()
	conn.SetReadLimit(maxMessage)

	// Detach the context, because after a hijack it no longer tracks the connection.
	ctx, cancel := context.WithCancel(context.WithoutCancel(r.Context()))
	defer cancel()

	for {
		kind, message, err := conn.Read(ctx)
		if err == nil {
			err = conn.Write(ctx, kind, message)
		}
		if err != nil {
			if websocket.CloseStatus(err) == -1 && !errors.Is(err, io.EOF) {
				e.config.Logger.InfoContext(ctx, "WebSocket connection interrupted", "error", err)
			}
			return
		}
	}
}

// Tick is the data of one server-sent event.
type Tick struct {
	N    int       `json:"n"` // sequence number, starting at 1
	Time time.Time `json:"time"`
}

// events sends a Tick immediately and then once per interval, as server-sent events (WHATWG HTML).
func (e *echo) events(w http.ResponseWriter, r *http.Request) {
	query := r.URL.Query()
	interval, err := duration(query, "interval", time.Second, maxDelay)
	count, countErr := number(query, "count", 0, 1<<30)
	if err = errors.Join(err, countErr); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}

	h := w.Header()
	h.Set("Content-Type", "text/event-stream")
	h.Set("Cache-Control", "no-store")
	h.Set("X-Accel-Buffering", "no")

	out := http.NewResponseController(w)
	n := 0
	for range wait.NowAndTicks(r.Context(), max(interval, time.Millisecond)) {
		n++
		data, err := json.Marshal(Tick{N: n, Time: time.Now()})
		if err != nil {
			return // happens only after the year 9999
		}

		if _, err := fmt.Fprintf(w, "id: %d\nevent: tick\ndata: %s\n\n", n, data); err != nil {
			return
		}
		if err := out.Flush(); err != nil || n == count {
			return
		}
	}
}

// Upload is one line of the /upload response: a progress report, or the final result with the digest.
type Upload struct {
	Bytes  int64  `json:"bytes"`
	Done   bool   `json:"done"`
	SHA256 string `json:"sha256,omitempty"`
}

// upload streams the request body. If progress reports are requested, it sends them as newline-delimited JSON
// while it reads.
func (e *echo) upload(w http.ResponseWriter, r *http.Request) {
	query := r.URL.Query()
	progress, err := number(query, "progress", 0, 1<<30)
	speed, speedErr := number(query, "rate", 0, 1<<30)
	if err = errors.Join(err, speedErr); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}

	out := http.NewResponseController(w)
	if progress > 0 {
		if err := out.EnableFullDuplex(); err != nil && !errors.Is(err, http.ErrNotSupported) {
			http.Error(w, "respond while reading: "+err.Error(), http.StatusInternalServerError)
			return
		}
	}

	piece := 32 << 10
	limit := rate.NewLimiter(rate.Inf, piece)
	if speed > 0 {
		piece = max(1, min(piece, speed/10))
		limit = rate.NewLimiter(rate.Limit(speed), piece)
	}

	w.Header().Set("Content-Type", "application/x-ndjson")
	w.Header().Set("Cache-Control", "no-store")
	lines, digest, buffer := json.NewEncoder(w), sha256.New(), make([]byte, piece)
	var total, reported int64
	for {
		n, err := r.Body.Read(buffer)
		digest.Write(buffer[:n])
		total += int64(n)
		if limit.WaitN(r.Context(), n) != nil {
			return
		}
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			e.config.Logger.InfoContext(r.Context(), "upload interrupted", "bytes", total, "error", err)
			panic(http.ErrAbortHandler) // the response may have started, so it can only be aborted
		}

		if progress > 0 && total-reported >= int64(progress) {
			reported = total
			if lines.Encode(Upload{Bytes: total}) != nil || out.Flush() != nil {
				return
			}
		}
	}
	// This fails only if the client has disconnected.
	_ = lines.Encode(Upload{Bytes: total, Done: true, SHA256: hex.EncodeToString(digest.Sum(nil))})
}

func (e *echo) uploadForm(w http.ResponseWriter, r *http.Request) {
	if !page.Wanted(r) {
		e.echo(w, r)
		return
	}
	uploadTemplate.Write(w, http.StatusOK, e.describe(r), "'self'")
}
