package reverse

import (
	"context"
	"encoding/binary"
	"io"
	"net"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// A caller sends one request to a relay, and receives a one-byte response:
//
//	connect, ID length, site ID  → yes, and the connection now leads to the site; or a refusal
//	look, ID length, site ID     → yes if the relay would attempt a connect; or a refusal
//
// After that, the caller sends unframed bytes. The site's bytes arrive in frames with a two-byte length
// prefix. An empty frame signals that the relay is shutting down.
const (
	connect = 'c'
	look    = 'l'

	frameHead = 2
	maxFrame  = 16<<10 - frameHead // a frame and its header fit in one TLS record
)

// refusal is a relay's response code for a rejected request.
type refusal byte

const (
	notConnected refusal = no
	siteRefuses  refusal = 'r'
	full         refusal = 'f'
	stopping     refusal = 's'
	denied       refusal = 'd'
)

func (r refusal) Error() string {
	text, _ := r.describe()
	return text
}

func (r refusal) describe() (text, label string) {
	switch r {
	case notConnected:
		return "it has no connection to that proxy", "not_connected"
	case siteRefuses:
		return "that proxy is starting or stopping", "refused"
	case full:
		return "it is relaying too many connections", "full"
	case stopping:
		return "it is stopping", "stopping"
	case denied:
		return "it does not relay to that node", "denied"
	}
	return "unrecognized response", "unknown"
}

// askRelay sends a request to a relay, and returns any refusal as an error. It closes the connection on
// error.
func askRelay(ctx context.Context, c net.Conn, what byte, site string) error {
	stop := context.AfterFunc(ctx, func() { abort(c) })
	var answer [1]byte
	_, err := c.Write(append([]byte{what, byte(len(site))}, site...))
	if err == nil {
		_, err = io.ReadFull(c, answer[:])
	}
	switch {
	case !stop():
		return ctx.Err()
	case err == nil && answer[0] == yes:
		return nil
	case err == nil:
		err = refusal(answer[0])
	}
	abort(c)
	return err
}

func readRequest(r io.Reader) (what byte, site string, err error) {
	var head [2]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return 0, "", err
	}
	if head[0] != connect && head[0] != look {
		return 0, "", fault.New(fault.Invalid, "unknown request %q", head[0])
	}
	id := make([]byte, head[1])
	_, err = io.ReadFull(r, id)
	return head[0], string(id), err
}

// framed is a caller's connection to a relay that has accepted the request. It decodes the relay's frames,
// and carries the TLS connection to the site.
type framed struct {
	net.Conn
	retire func()
	closed func() // may be nil

	// Only Read uses these fields, which allow it to resume after a timeout.
	head [frameHead]byte
	have int // bytes of head read so far
	left int // unread bytes in the current frame
}

func (f *framed) Read(p []byte) (int, error) {
	for f.left == 0 {
		n, err := f.Conn.Read(f.head[f.have:])
		f.have += n
		if f.have == frameHead {
			f.have, f.left = 0, int(binary.BigEndian.Uint16(f.head[:]))
			if f.left == 0 {
				f.retire()
			}
		} else if err != nil {
			return 0, err
		}
	}
	n, err := f.Conn.Read(p[:min(len(p), f.left)])
	f.left -= n
	return n, err
}

// Close closes the connection without waiting for the relay, like closing a TCP connection.
func (f *framed) Close() error {
	if f.closed != nil {
		f.closed()
	}
	abort(f.Conn)
	return nil
}
