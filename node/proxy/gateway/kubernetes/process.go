package kubernetes

import (
	"encoding/json"
	"io"
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// In these subprotocols of exec and attach, the first byte of each message identifies its stream.
const (
	protocolV4 = "v4.channel.k8s.io"
	protocolV5 = "v5.channel.k8s.io"

	stdin  = 0
	stdout = 1
	stderr = 2
	resize = 4 // sent by the client

	headerProtocol   = "Sec-Websocket-Protocol"
	headerExtensions = "Sec-Websocket-Extensions"
)

// OfferReadable restricts the headers of an exec or attach to the subprotocols that a Process can parse, and
// disables compression. It returns Invalid if the client offers none of those subprotocols.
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

// Recorder records the input and output of a Process. It is implemented by recording.Recorder.
type Recorder interface {
	Output(terminal bool) io.Writer
	Input(detail map[string]string) io.Writer
	Resize(columns, rows int) error
}

// Process is the cluster side of an exec or attach WebSocket. It records the command's output before Read
// returns it, and also records the terminal size. With RecordInput and without a terminal, it records
// standard input before Write forwards it. After an error, the connection must be closed.
type Process struct {
	io.ReadWriteCloser
	recorder Recorder

	fromCluster frames
	output      io.Writer
	printed     []byte // the output found by the last Read
	err         error

	fromClient frames
	input      io.Writer // nil if input is not recorded
	sent       []byte    // the input found by the last Write
	size       []byte    // the part of a resize message received so far
}

// maxSize limits the length of a resize message, such as {"Width":80,"Height":24}.
const maxSize = 128

// Readable reports whether the cluster has accepted a WebSocket whose messages a Process can parse.
func Readable(accepted http.Header) bool {
	chosen := strings.Join(accepted[headerProtocol], ",")
	return (chosen == protocolV4 || chosen == protocolV5) && accepted[headerExtensions] == nil
}

// Record returns a Process that records conn. accepted holds the headers of the cluster's upgrade response.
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

// Err returns the reason why output could not be recorded. It must not be called during a Read.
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
				_ = json.Unmarshal(p.size, &last) // a wrong size only affects the replay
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
