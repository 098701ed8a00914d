package inflow

import (
	"bytes"
	"errors"
	"io"
	"net"
	"slices"
	"testing"

	"golang.org/x/net/http2"
)

// wire is a connection whose reads return at most step bytes.
type wire struct {
	net.Conn
	in, out bytes.Buffer
	step    int
}

func (w *wire) Read(b []byte) (int, error)  { return w.in.Read(b[:min(len(b), w.step)]) }
func (w *wire) Write(b []byte) (int, error) { return w.out.Write(b) }

func connect(step int) (c *Conn, w *wire, client *http2.Framer) {
	w = &wire{step: step}
	w.in.WriteString(http2.ClientPreface)
	return NewConn(w), w, http2.NewFramer(&w.in, nil)
}

func TestBodyBytesAreCountedForAnyReadSize(t *testing.T) {
	t.Parallel()
	for step := 1; step < 200; step++ {
		c, _, client := connect(step)
		client.WriteSettings()
		client.WriteHeaders(http2.HeadersFrameParam{StreamID: 1})
		client.WriteHeaders(http2.HeadersFrameParam{StreamID: 3})
		client.WriteData(1, false, make([]byte, 300))
		io.Copy(io.Discard, c)

		var got []int64
		Stream{c, 1}.Watch(func(received int64) { got = append(got, received) })
		client.WriteData(3, false, make([]byte, 7))
		client.WriteDataPadded(1, false, make([]byte, 20), make([]byte, 50))
		client.WriteData(1, true, nil)
		io.Copy(io.Discard, c)

		if !slices.Equal(got, []int64{300, 320, 320}) {
			t.Fatalf("with reads of %d bytes, reported totals = %v, want [300 320 320]", step, got)
		}
	}
}

func TestEndedStreamsAreUntrackedAndOpenStreamsAreLimited(t *testing.T) {
	t.Parallel()
	c, _, client := connect(1000)
	for id := range uint32(5) {
		client.WriteHeaders(http2.HeadersFrameParam{StreamID: 2*id + 1, EndStream: id == 4})
	}
	client.WriteRSTStream(1, http2.ErrCodeCancel)
	client.WriteData(1, false, []byte("late"))
	io.Copy(io.Discard, c)

	server := http2.NewFramer(c, nil)
	server.WriteRSTStream(3, http2.ErrCodeRefusedStream)
	server.WriteData(5, true, nil)
	server.WriteHeaders(http2.HeadersFrameParam{StreamID: 7, EndStream: true})
	client.WriteHeaders(http2.HeadersFrameParam{StreamID: 7, EndStream: true}) // trailers after the response
	io.Copy(io.Discard, c)
	if len(c.bodies) > 0 {
		t.Errorf("tracked streams after all have ended = %v, want none", c.bodies)
	}

	for id := range uint32(maxStreams + 1) {
		client.WriteHeaders(http2.HeadersFrameParam{StreamID: 2*id + 11})
	}
	if _, err := io.Copy(io.Discard, c); !errors.Is(err, errTooManyStreams) {
		t.Errorf("opening more than maxStreams streams: got error %v, want errTooManyStreams", err)
	}
}

func FuzzRead(f *testing.F) {
	f.Add([]byte("\x00\x00\x02\x00\x08\x00\x00\x00\x01\xffx"), uint8(3))
	f.Fuzz(func(t *testing.T, data []byte, step uint8) {
		c, w, _ := connect(int(step) + 1)
		w.in.Write(data)
		Stream{c, 1}.Watch(func(received int64) {
			if received < 0 || received > int64(len(data)) {
				t.Errorf("counted %d body bytes, want between 0 and the %d bytes of input", received, len(data))
			}
		})

		if got, err := io.ReadAll(c); err == nil && string(got) != http2.ClientPreface+string(data) {
			t.Error("the client's bytes were changed")
		}
	})
}
