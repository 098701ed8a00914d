package kubernetes

import (
	"encoding/json"
	"io"
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// In these subprotocols of exec and attach, the first byte of each message names its stream.
const (
	protocolV4 = "v4.channel.k8s.io"
	protocolV5 = "v5.channel.k8s.io"

	stdin  = 0
	stdout = 1
	stderr = 2
	resize = 4 // from the client

	headerProtocol   = "Sec-Websocket-Protocol"
	headerExtensions = "Sec-Websocket-Extensions"
)

// OfferReadable leaves only what a Process can read in the headers of an exec or attach: its subprotocols,
// and no compression. The error is Invalid, and says that the client offers none of them.
func OfferReadable(h http.Header) error {
	var kept []string
	for offer := range strings.SplitSeq(strings.Join(h[headerProtocol], ","), ",") {
		if offer = strings.TrimSpace(offer); offer == protocolV4 || offer == protocolV5 {
			kept = append(kept, offer)
		}
	}
	if kept == nil {
		return fault.New(fault.Invalid, "this route records the output of commands, so it needs a WebSocket "+
			"with %s or %s: use kubectl 1.31 or newer", protocolV5, protocolV4)
	}
	h[headerProtocol] = []string{strings.Join(kept, ", ")}
	delete(h, headerExtensions)
	return nil
}

// Recorder keeps what a Process finds; recording.Recorder is one.
type Recorder interface {
	Output(terminal bool) io.Writer
	Input(detail map[string]string) io.Writer
	Resize(columns, rows int) error
}

// Process is the WebSocket of an exec or attach, to the cluster. It records what the command prints before
// Read returns it, and the size of the terminal. With RecordInput and without a terminal, it records the
// standard input before Write passes it on. After an error, the connection must end.
type Process struct {
	io.ReadWriteCloser
	recorder Recorder

	fromCluster frames
	output      io.Writer
	printed     []byte // by the last Read
	err         error

	fromClient frames
	input      io.Writer // nil: it is not recorded
	sent       []byte    // by the last Write
	size       []byte    // the part of a resize message that has come
}

// maxSize bounds a resize message, which is {"Width":80,"Height":24}.
const maxSize = 128

// Readable reports whether the cluster has accepted a WebSocket whose messages a Process can read.
func Readable(accepted http.Header) bool {
	chosen := strings.Join(accepted[headerProtocol], ",")
	return (chosen == protocolV4 || chosen == protocolV5) && accepted[headerExtensions] == nil
}

// Record takes the connection that the cluster has accepted with these headers.
func Record(conn io.ReadWriteCloser, accepted http.Header, call Call, r Recorder) (*Process, error) {
	if !Readable(accepted) {
		return nil, fault.New(fault.Unavailable, "the cluster chose a protocol whose output cannot be recorded")
	}
	p := &Process{ReadWriteCloser: conn, recorder: r, output: r.Output(call.Terminal),
		fromClient: frames{masked: true}}
	if call.RecordInput && !call.Terminal {
		p.input = r.Input(nil)
	}
	return p, nil
}

// Err says why output could not be recorded, once no Read is under way.
func (p *Process) Err() error { return p.err }

func (p *Process) Read(b []byte) (int, error) {
	n, err := p.ReadWriteCloser.Read(b)
	p.printed = p.printed[:0]
	p.err = p.fromCluster.read(b[:n], func(stream byte, data []byte) {
		if stream == stdout || stream == stderr {
			p.printed = append(p.printed, data...)
		}
	})
	if p.err == nil && len(p.printed) > 0 {
		_, p.err = p.output.Write(p.printed)
	}
	if p.err != nil {
		return 0, p.err
	}
	return n, err
}

func (p *Process) Write(b []byte) (int, error) {
	var last struct{ Width, Height uint16 }
	p.sent = p.sent[:0]
	err := p.fromClient.read(b, func(stream byte, data []byte) {
		for i := 0; stream == stdin && p.input != nil && i < len(data); i++ {
			p.sent = append(p.sent, p.fromClient.unmask(data, i))
		}
		for i := 0; stream == resize && i < len(data) && len(p.size) < maxSize; i++ {
			if p.size = append(p.size, p.fromClient.unmask(data, i)); p.size[len(p.size)-1] == '}' {
				_ = json.Unmarshal(p.size, &last) // a wrong size only spoils the replay
				p.size = p.size[:0]
			}
		}
	})
	if err == nil && len(p.sent) > 0 {
		_, err = p.input.Write(p.sent)
	}
	if err == nil && last.Width > 0 && last.Height > 0 {
		err = p.recorder.Resize(int(last.Width), int(last.Height))
	}
	if err != nil {
		return 0, err
	}
	return p.ReadWriteCloser.Write(b)
}
