package tunnel

import (
	"io"
	"net/http"
	"slices"

	"github.com/iapmesh/iapmesh/node/proxy/internal/wsframe"
)

// WholeFrames returns a writer to put between the WebSocket library and its connection. The library writes a
// frame in pieces of 4 KiB, each of which would cost a TLS record and a system call on every hop. The writer
// joins the pieces, and passes the frame on during the Write of its last piece.
//
// No frame waits for a timer or for another frame, so frames keep their order and get no added delay. Like
// the connection, the writer relies on the library to write one frame at a time.
func WholeFrames(w io.Writer) io.Writer { return &frameWriter{w: w} }

type frameWriter struct {
	w      io.Writer
	pieces []byte // the start of the current frame
}

func (f *frameWriter) Write(piece []byte) (int, error) {
	if len(f.pieces) == 0 {
		header, missing := parseFrame(piece)
		if missing <= 0 {
			if header.Length == 0 { // a keep-alive, so that an idle tunnel soon holds no buffer
				f.pieces = nil
			}
			return f.w.Write(piece)
		}
		f.pieces = slices.Grow(f.pieces, len(piece)+missing)
	}

	f.pieces = append(f.pieces, piece...)
	if _, missing := parseFrame(f.pieces); missing > 0 {
		return len(piece), nil
	}

	_, err := f.w.Write(f.pieces)
	f.pieces = f.pieces[:0]
	if err != nil {
		return 0, err
	}
	return len(piece), nil
}

// parseFrame returns the header of the frame that starts in b, and how many of the frame's bytes b lacks. The
// library never splits a header, because it flushes its buffer after each frame.
func parseFrame(b []byte) (header wsframe.Header, missing int) {
	header, _ = wsframe.Parse(b)
	return header, header.Size() + int(header.Length) - len(b)
}

// Transport is the HTTP transport with which a client opens a tunnel. It applies WholeFrames to the upgraded
// connection.
type Transport struct{ http.RoundTripper }

// RoundTrip implements http.RoundTripper.
func (t Transport) RoundTrip(r *http.Request) (*http.Response, error) {
	res, err := t.RoundTripper.RoundTrip(r)
	if err != nil {
		return nil, err
	}

	if conn, upgraded := res.Body.(io.ReadWriteCloser); upgraded {
		res.Body = struct {
			io.ReadCloser
			io.Writer
		}{conn, WholeFrames(conn)}
	}
	return res, nil
}
