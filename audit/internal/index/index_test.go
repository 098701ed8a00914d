package index_test

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/audit/internal/index"
)

// buildRandomIndex indexes the given number of rows with random terms. It returns the builder and the rows
// of each term.
func buildRandomIndex(r *rand.Rand, rows uint32) (*index.Builder, map[string][]uint32) {
	b, want := &index.Builder{}, map[string][]uint32{}
	for row := range rows {
		for _, term := range []string{fmt.Sprint("a", min(r.IntN(50), 2)), fmt.Sprint("b", r.IntN(30), "\xff"),
			fmt.Sprint("c", r.IntN(1e6))} {
			b.Add([]byte(term), row)
			want[term] = append(want[term], row)
		}
	}

	b.SetLayout(index.Layout{End: int64(rows), Blocks: []index.Block{{Seq: 9, Period: index.Period{From: -5, To: 7}}}})
	return b, want
}

func write(t testing.TB, to func(io.Writer) error) []byte {
	t.Helper()
	var file bytes.Buffer
	if err := to(&file); err != nil {
		t.Fatal(err)
	}
	return file.Bytes()
}

func open(file []byte) (*index.Reader, error) {
	f, err := index.Open(bytes.NewReader(file), int64(len(file)))
	if err != nil {
		return nil, err
	}
	return f.Reader(bytes.NewReader(file)), nil
}

const rows = 3000

func scanRows(idx index.Index, part int, r index.Range) (all map[string][]uint32, err error) {
	all = map[string][]uint32{}
	scanErr := idx.Scan(r, func(term []byte, postings []index.Postings) {
		for _, p := range postings {
			if p.Part != part {
				continue
			}
			set := index.NewSet(rows)
			if err = errors.Join(err, idx.AddRows(set, p)); err == nil && set.Count() != p.Count {
				err = fmt.Errorf("%q has %d rows, and says %d", term, set.Count(), p.Count)
			}
			for row := uint32(0); row < rows && len(all[string(term)]) < int(p.Count); row++ {
				if set.Has(row) {
					all[string(term)] = append(all[string(term)], row)
				}
			}
		}
	})
	return all, errors.Join(err, scanErr)
}

func TestInMemoryOnDiskAndMergedIndexesReturnSameRows(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(1, 2))
	var files []*index.Reader
	var b *index.Builder
	var terms map[string][]uint32

	for i := range 3 {
		b, terms = buildRandomIndex(rng, rows)
		r, err := open(write(t, func(w io.Writer) error { return b.Write(w, index.Part{Name: fmt.Sprint(i)}) }))
		if err != nil {
			t.Fatal(err)
		}
		files = append(files, r)
	}

	merged, err := open(write(t, func(w io.Writer) error {
		return index.Merge(w, files, func(file, _ int) bool { return file != 1 })
	}))
	if err != nil || len(merged.Parts) != 2 || merged.Parts[1].Name != "2" {
		t.Fatalf("merged index = %+v, error %v; want the parts 0 and 2", merged, err)
	}
	if digests, err := merged.Digests(); err != nil || digests[1] != b.Digest() || digests[0] == digests[1] {
		t.Errorf("Digests = %x, %v; want two different digests, the second equal to the builder's", digests, err)
	}

	for _, r := range []index.Range{index.Exactly("a2"), index.Exactly("a"), index.Prefix("b"), index.Prefix("b1\xff"),
		index.Prefix("c1"), index.Prefix("c99"), index.Prefix("d"), index.Prefix("A")} {
		want := maps.Clone(terms)
		maps.DeleteFunc(want, func(term string, _ []uint32) bool { return !r.Has([]byte(term)) })
		for i, idx := range []index.Index{b, files[2], merged} {
			if got, err := scanRows(idx, i/2, r); err != nil || !maps.EqualFunc(got, want, slices.Equal) {
				t.Errorf("index %d: scan returned %d terms for range %q, want %d terms with the expected rows; error: %v",
					i, len(got), r, len(want), err)
			}
		}
	}
}

func TestCountAmongCountsOnlyRowsInGivenSet(t *testing.T) {
	t.Parallel()
	const rows = 100_000
	rng, b := rand.New(rand.NewPCG(1, 2)), &index.Builder{}
	among, want := index.NewSet(rows-100), map[string]uint32{}
	among.AddRange(40_000, rows)

	for row := range uint32(rows) {
		if row >= 30_000 && row < 40_000 && rng.IntN(2) == 0 {
			among.AddRange(row, row+1)
		}
		// The terms range from long runs of consecutive rows to gaps that take three bytes to encode.
		for _, term := range []string{fmt.Sprint("a", min(rng.IntN(200), 1)), fmt.Sprint("b", rng.IntN(100)),
			fmt.Sprint("c", rng.IntN(20_000))} {
			if b.Add([]byte(term), row); among.Has(row) {
				want[term]++
			}
		}
	}

	file, err := open(write(t, func(w io.Writer) error { return b.Write(w, index.Part{Rows: rows}) }))
	if err != nil {
		t.Fatal(err)
	}

	for _, idx := range []index.Index{b, file} {
		got := map[string]uint32{}
		for _, field := range []string{"c", "a", "b"} {
			scanErr := idx.Scan(index.Prefix(field), func(term []byte, postings []index.Postings) {
				n, countErr := idx.CountAmong(among, postings[0])
				if err = errors.Join(err, countErr); n > 0 {
					got[string(term)] = n
				}
			})
			err = errors.Join(err, scanErr)
		}
		if err != nil || !maps.Equal(got, want) {
			t.Errorf("%T: CountAmong results for %d terms differ from the expected counts for %d terms; error: %v",
				idx, len(got), len(want), err)
		}
	}
}

func smallIndexFile(t testing.TB) []byte {
	t.Helper()
	b, _ := buildRandomIndex(rand.New(rand.NewPCG(1, 2)), 200)
	return write(t, func(w io.Writer) error { return b.Write(w, index.Part{Name: "a", Rows: 200}) })
}

func readAll(file []byte) error {
	r, err := open(file)
	if err == nil {
		_, err = r.Digests()
	}
	if err == nil {
		err = index.Merge(io.Discard, []*index.Reader{r}, func(int, int) bool { return true })
	}
	return err
}

func TestIndexFileCorruptionAndTruncationAreDetected(t *testing.T) {
	t.Parallel()
	file := smallIndexFile(t)
	for i := 0; i < len(file); i += 7 {
		changed := bytes.Clone(file)
		changed[i] ^= 4
		if !errors.Is(readAll(changed), index.ErrDamaged) || !errors.Is(readAll(file[:i]), index.ErrDamaged) {
			t.Fatalf("file corrupted or truncated at byte %d of %d: want ErrDamaged in both cases", i, len(file))
		}
	}
}

// FuzzFile feeds the parsers a page and a footer with valid checksums.
func FuzzFile(f *testing.F) {
	f.Add([]byte("\x00\x01a\x03\x00\x01\x05"), []byte("\x01\x01n\x00\x09\x00\x00\x00\x07\x01a\x00\x07"))
	f.Fuzz(func(t *testing.T, page, footer []byte) {
		var file []byte
		for _, chunk := range [][]byte{page, footer} {
			file = binary.BigEndian.AppendUint32(append(file, chunk...),
				crc32.Checksum(chunk, crc32.MakeTable(crc32.Castagnoli)))
		}
		file = append(binary.BigEndian.AppendUint32(file, uint32(len(footer))), "iapmidx1"...)

		if err := readAll(file); err != nil && !errors.Is(err, index.ErrDamaged) {
			t.Errorf("reading the file: got error %v, want nil or ErrDamaged", err)
		}
		if r, err := open(file); err == nil {
			_, _ = scanRows(r, 0, index.Prefix("a")) // must terminate without a panic
			_ = r.Scan(index.Prefix("a"), func(_ []byte, postings []index.Postings) {
				for _, p := range postings {
					_, _ = r.CountAmong(index.NewSet(rows), p)
				}
			})
		}
	})
}
