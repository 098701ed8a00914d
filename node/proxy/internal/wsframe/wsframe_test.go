package wsframe_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy/internal/wsframe"
)

// headers maps encoded frame headers to their parsed form. The first five are the examples from RFC 6455
// §5.7.
var headers = map[string]wsframe.Header{
	"\x81\x05": {Final: true, Op: wsframe.Text, Length: 5},
	"\x81\x85\x37\xfa\x21\x3d": {Final: true, Op: wsframe.Text, Masked: true,
		Mask: [4]byte{0x37, 0xfa, 0x21, 0x3d}, Length: 5},
	"\x01\x03":         {Op: wsframe.Text, Length: 3},
	"\x82\x7e\x01\x00": {Final: true, Op: wsframe.Binary, Length: 256},
	"\x82\x7f\x00\x00\x00\x00\x00\x01\x00\x00": {Final: true, Op: wsframe.Binary, Length: 65536},
	"\x40\xfe\x01\x00\x01\x02\x03\x04":         {Extension: true, Masked: true, Mask: [4]byte{1, 2, 3, 4}, Length: 256},
}

func TestParseDecodesFrameHeaderAndDetectsIncompleteInput(t *testing.T) {
	t.Parallel()
	for text, want := range headers {
		if got, complete := wsframe.Parse([]byte(text)); got != want || !complete {
			t.Errorf("Parse(%q) = %+v, %t; want %+v, true", text, got, complete, want)
		}
		if want.Size() != len(text) {
			t.Errorf("Size of %q = %d, want %d", text, want.Size(), len(text))
		}
		for n := range len(text) {
			if _, complete := wsframe.Parse([]byte(text[:n])); complete {
				t.Errorf("Parse reports %q as complete after only %d bytes, want incomplete", text, n)
			}
		}
	}
}

// The bytes after a header must never change how it is parsed, and no header is longer than 14 bytes.
func FuzzParse(f *testing.F) {
	for text := range headers {
		f.Add([]byte(text + "payload"))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		whole, _ := wsframe.Parse(b)
		for n := range min(len(b), 14) + 1 {
			if h, complete := wsframe.Parse(b[:n]); complete && h != whole || !complete && n == 14 {
				t.Fatalf("Parse of the first %d bytes = %+v, %t; want %+v once complete, and complete within 14 bytes",
					n, h, complete, whole)
			}
		}
	})
}
