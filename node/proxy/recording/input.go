package recording

import (
	"io"

	"github.com/iapmesh/iapmesh/audit"
)

// Input returns a writer that records one command's standard input, on a route with audit.input. The command
// must not have a terminal. The writer records only the first 64 KiB, in events with the given detail, and
// does not throttle the rest. It is not safe for concurrent use, and does nothing unless the route records
// content.
func (r *Recorder) Input(detail map[string]string) io.Writer {
	if !r.permit.RecordsContent() {
		return io.Discard
	}
	return &input{recorder: r, detail: detail, room: maxPlain}
}

type input struct {
	recorder *Recorder
	detail   map[string]string
	room     int // bytes that can still be recorded
	cut      bool
}

func (in *input) Write(p []byte) (int, error) {
	if in.cut || len(p) == 0 {
		return len(p), nil
	}
	kept := p[:min(len(p), in.room)]
	events := split(audit.EventInput, in.detail, kept)
	in.room, in.cut = in.room-len(kept), len(kept) < len(p)
	if in.cut {
		cut := event(audit.EventCut, in.detail)
		cut.Detail[audit.DetailOf] = audit.EventInput
		events = append(events, cut)
	}
	if err := in.recorder.write(events...); err != nil {
		return 0, err
	}
	return len(p), nil
}
