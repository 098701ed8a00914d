package pack_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/internal/pack"
)

// buildSegmentAndPack returns a segment with the given record bodies, separated by the bytes in between,
// and the pack made from it.
func buildSegmentAndPack(t testing.TB, between []byte, bodies ...[]byte) (segment, file []byte) {
	t.Helper()
	var offsets []int64
	for i, body := range bodies {
		segment = append(segment, between...)
		offsets = append(offsets, int64(len(segment)))
		segment = audit.AppendFrame(segment, audit.Frame{Run: 7, Seq: uint64(3 * i), Body: body})
	}
	segment = append(segment, between...)

	var out bytes.Buffer
	w := pack.NewWriter(&out, pack.Segment{ReaderAt: bytes.NewReader(segment), Node: "n1", Run: 7, BlockBytes: 300})
	for i, body := range bodies {
		var record *audit.Record
		if r, err := audit.Decode(body); err == nil {
			record = &r
		}
		if err := w.Add(offsets[i], audit.Frame{Run: 7, Seq: uint64(3 * i), Body: body}, record); err != nil {
			t.Fatal(err)
		}
	}

	if err := w.Close(int64(len(segment))); err != nil {
		t.Fatal(err)
	}
	return segment, out.Bytes()
}

func unpack(file io.ReaderAt, size int) ([]byte, error) {
	r, err := pack.Open(file, int64(size))
	if err != nil {
		return nil, err
	}
	defer r.Close()
	return io.ReadAll(io.NewSectionReader(r, 0, min(r.Size(), 8<<20)))
}

func sampleBodies(n int) (bodies [][]byte) {
	for i := range n {
		bodies = append(bodies, fmt.Appendf(nil, `{"kind":"decision","actor":{"subject":"okta/%d"},"path":"/%d"}`, i%3, i))
	}
	return bodies
}

func FuzzPackRoundTrip(f *testing.F) {
	for _, body := range []string{`no record`, `{"actor":{}}`, `{"actor":{"email":"}"}}`, "{\"path\":\"\xff\"}",
		`{"actor":{"email":"a"},"actor":{}}`, `{"x":{"actor":{"a":{}}}}`, `{ "path" : "\u0061" }`} {
		f.Add([]byte(body), []byte("torn"), uint16(1))
	}
	f.Add([]byte("{}"), []byte{}, uint16(0))
	f.Add([]byte("{}"), []byte("idle"), uint16(40_000))
	f.Fuzz(func(t *testing.T, body, between []byte, repeat uint16) {
		if len(body) == 0 || len(body) > audit.MaxBody || len(between)*int(repeat) > 200_000 {
			t.Skip("the body is not a valid frame body, or the input is too long for a test")
		}
		segment, file := buildSegmentAndPack(t, bytes.Repeat(between, int(repeat)), append(sampleBodies(9), body, sampleBodies(1)[0])...)
		if got, err := unpack(bytes.NewReader(file), len(file)); err != nil || !bytes.Equal(got, segment) {
			t.Errorf("a segment of %d bytes was unpacked to %d bytes with error %v, want identical bytes",
				len(segment), len(got), err)
		}
	})
}

func TestPackRoundTripWithManyDistinctActors(t *testing.T) {
	t.Parallel()
	var bodies [][]byte
	for i := range 100 { // more actors than fit in the dictionary
		bodies = append(bodies, fmt.Appendf(nil, `{"actor":{"subject":"s","signing_kid":"%060000d"}}`, i))
	}
	segment, file := buildSegmentAndPack(t, nil, append(bodies, sampleBodies(20)...)...)
	if got, err := unpack(bytes.NewReader(file), len(file)); err != nil || !bytes.Equal(got, segment) {
		t.Errorf("a segment of %d bytes was unpacked to %d bytes with error %v, want identical bytes",
			len(segment), len(got), err)
	}
}

func TestDamageAffectsOnlyItsOwnBlock(t *testing.T) {
	t.Parallel()
	segment, file := buildSegmentAndPack(t, nil, sampleBodies(40)...)
	file[bytes.Index(file, []byte(`"path":"/0"`))+2] ^= 1

	got, err := unpack(bytes.NewReader(file), len(file))
	if err != nil || len(got) != len(segment) || bytes.Count(got[:300], []byte{0}) != 300 ||
		!bytes.Equal(got[400:], segment[400:]) {
		t.Errorf("unpack: error %v, data %q; want the first block zeroed and the rest intact", err, got)
	}

	r, err := pack.Open(bytes.NewReader(file), int64(len(file)))
	if err != nil {
		t.Fatal(err)
	}
	if err := r.Compare(bytes.NewReader(segment), int64(len(segment))); !errors.Is(err, pack.ErrDamaged) {
		t.Errorf("Compare with a damaged pack: got error %v, want ErrDamaged", err)
	}
}

// failingReader fails every read at an offset between 0 and before, exclusive.
type failingReader struct {
	io.ReaderAt
	before int64
}

var errOutage = errors.New("outage")

func (f failingReader) ReadAt(p []byte, offset int64) (int, error) {
	if 0 < offset && offset < f.before {
		return 0, errOutage
	}
	return f.ReaderAt.ReadAt(p, offset)
}

func TestReadErrorIsNotReportedAsDamage(t *testing.T) {
	t.Parallel()
	_, file := buildSegmentAndPack(t, nil, sampleBodies(40)...)
	for _, before := range []int{len(file) / 4, len(file)} {
		if _, err := unpack(failingReader{bytes.NewReader(file), int64(before)}, len(file)); !errors.Is(err, errOutage) {
			t.Errorf("reads fail before byte %d: got error %v, want the reader's own error", before, err)
		}
	}
}
