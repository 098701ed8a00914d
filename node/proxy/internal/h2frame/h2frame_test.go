package h2frame_test

import (
	"bytes"
	"slices"
	"testing"

	"golang.org/x/net/http2"

	"github.com/iapmesh/iapmesh/node/proxy/internal/h2frame"
)

func settings(window uint32) []byte {
	var b bytes.Buffer
	f := http2.NewFramer(&b, nil)
	f.WriteSettings(http2.Setting{ID: http2.SettingMaxFrameSize, Val: 1 << 14},
		http2.Setting{ID: http2.SettingInitialWindowSize, Val: window})
	f.WriteSettingsAck()
	f.WriteWindowUpdate(3, 9)
	return b.Bytes()
}

func TestFramesMatchHTTP2Framer(t *testing.T) {
	t.Parallel()
	got := h2frame.WithInitialWindow(settings(7), 5)
	if !bytes.Equal(got, settings(5)) || !bytes.HasSuffix(got, h2frame.WindowUpdate(3, 9)) {
		t.Errorf("rewritten frames = % x, want the bytes that http2.Framer writes", got)
	}
}

func FuzzScanner(f *testing.F) {
	for step := range uint8(12) {
		f.Add(settings(7), step)
	}
	f.Fuzz(func(t *testing.T, data []byte, step uint8) {
		h2frame.WithInitialWindow(data, 5)

		var s h2frame.Scanner
		start, end := 0, 0
		for part := range slices.Chunk(data, int(step)+1) {
			for len(part) > 0 {
				n, got := s.Next(part)
				part, end = part[n:], end+n

				want, err := http2.ReadFrameHeader(bytes.NewReader(data[start:end]))
				if complete := err == nil && end-start == 9+int(want.Length); complete != (got != nil) {
					t.Fatalf("bytes %d to %d: Next = %v, want a frame only when the one with header %v is complete",
						start, end, got, want)
				}
				if got == nil {
					continue
				}
				if got.Kind() != want.Type || got.Stream() != want.StreamID {
					t.Fatalf("frame = %v, want the type and stream of %v", got, want)
				}
				start = end
			}
		}
	})
}
