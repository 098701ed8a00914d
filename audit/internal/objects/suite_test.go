package objects_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit/internal/objects"
	"github.com/iapmesh/iapmesh/testkit/buckettest"
)

// testStore is an empty store under test.
type testStore struct {
	objects.Store
	setDown func(down bool)
	many    int // number of objects that fill more than one page of a listing
}

// TestStores runs the same suite against every kind of store. Under `make e2e-apps`, the bucket is in a
// real SeaweedFS.
func TestStores(t *testing.T) {
	t.Parallel()
	storage := buckettest.Start(t)
	bucket := func(t *testing.T) testStore {
		s := testStore{open(t, config(storage, t.Name())), storage.SetDown, 45}
		if storage.Real {
			s.many = 2100
		}
		return s
	}

	for kind, newStore := range map[string]func(*testing.T) testStore{
		"directory": newDirectoryStore,
		"bucket":    bucket,
		"cached": func(t *testing.T) testStore {
			s := bucket(t)
			s.Store = objects.NewCache(s.Store, 200<<10)
			return s
		},
	} {
		for name, test := range map[string]func(*testing.T, testStore){
			"ranges": testRanges, "listing": testListing, "missing": testMissing, "short": testShortContent,
			"outage": testOutage,
		} {
			t.Run(kind+"/"+name, func(t *testing.T) { test(t, newStore(t)) })
		}
	}
}

// newDirectoryStore returns a store in a directory. To simulate an outage, it replaces the parent directory
// with a file.
func newDirectoryStore(t *testing.T) testStore {
	parent := filepath.Join(t.TempDir(), "disk")
	return testStore{objects.Dir(filepath.Join(parent, "archive")), func(down bool) {
		var err error
		if down {
			err = errors.Join(os.Rename(parent, parent+".away"), os.WriteFile(parent, nil, 0o600))
		} else {
			err = errors.Join(os.Remove(parent), os.Rename(parent+".away", parent))
		}
		if err != nil {
			t.Fatal(err)
		}
	}, 12}
}

func put(t *testing.T, s objects.Store, name string, content []byte) objects.Object {
	t.Helper()
	o := objects.Object{Name: name, Size: int64(len(content))}
	if err := s.Put(t.Context(), o, bytes.NewReader(content)); err != nil {
		t.Fatal(err)
	}
	return o
}

func readAt(t *testing.T, s objects.Store, o objects.Object, at, size int) ([]byte, error) {
	t.Helper()
	r, err := s.Open(t.Context(), o)
	if err != nil {
		return nil, err
	}
	defer r.Close()
	p := make([]byte, size)
	n, err := r.ReadAt(p, int64(at))
	return p[:n], err
}

func wantListed(t *testing.T, s objects.Store, prefix string, want ...objects.Object) {
	t.Helper()
	got, err := s.List(t.Context(), prefix)
	if diff := cmp.Diff(want, got); diff != "" || err != nil {
		t.Errorf("list %q: %v (-want +got):\n%s", prefix, err, diff)
	}
}

func pseudoRandomBytes(size int) []byte {
	data := make([]byte, size)
	rand.NewChaCha8([32]byte{}).Read(data)
	return data
}

func testRanges(t *testing.T, s testStore) {
	for _, size := range []int{0, 1, 300_000} {
		content := pseudoRandomBytes(size)
		o := put(t, s, fmt.Sprintf("packs/day=2026-12-25/a b+c~%d", size), content)
		put(t, s, o.Name, content) // repeats the upload, as a client does after a lost response

		for _, span := range [][2]int{{0, 1}, {65_535, 2}, {60_000, 150_000}, {0, size}, {size / 2, size}, {size, 1}} {
			got, err := readAt(t, s, o, span[0], span[1])
			want := content[min(span[0], size):min(span[0]+span[1], size)]
			var wantErr error
			if len(want) < span[1] {
				wantErr = io.EOF
			}
			if !bytes.Equal(got, want) || err != wantErr { //nolint:errorlint // ReadAt returns it as it is
				t.Errorf("read (offset, length) %v of a %d-byte object: got %d bytes, %v; want %d bytes, %v",
					span, size, len(got), err, len(want), wantErr)
			}
		}
	}
}

func testListing(t *testing.T, s testStore) {
	wantListed(t, s, "")
	first := []objects.Object{put(t, s, "a-b", pseudoRandomBytes(1)), put(t, s, "a/b", pseudoRandomBytes(2)), put(t, s, "a0", pseudoRandomBytes(3))}
	var many []objects.Object
	for i := range s.many {
		many = append(many, put(t, s, fmt.Sprintf("packs/day=%d/%05d", i*3/s.many, i), pseudoRandomBytes(i%7)))
	}

	wantListed(t, s, "", append(first, many...)...)
	wantListed(t, s, "a", first...)
	wantListed(t, s, "packs/", many...)
	wantListed(t, s, "packs/day=0", many[:s.many/3]...)
	wantListed(t, s, "other/")
}

func testMissing(t *testing.T, s testStore) {
	o, stays := put(t, s, "packs/a", pseudoRandomBytes(10)), put(t, s, "packs/ab", pseudoRandomBytes(10))
	if _, err := readAt(t, s, o, 0, 10); err != nil {
		t.Fatal(err)
	}

	for range 2 {
		if err := s.Delete(t.Context(), o.Name); err != nil {
			t.Fatal(err)
		}
	}

	if _, err := readAt(t, s, o, 0, 10); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("reading a deleted object: got error %v, want fs.ErrNotExist", err)
	}
	wantListed(t, s, "", stays)
}

func testShortContent(t *testing.T, s testStore) {
	if err := s.Put(t.Context(), objects.Object{Name: "a", Size: 11}, bytes.NewReader(pseudoRandomBytes(10))); err == nil {
		t.Error("Put of 10 bytes with a declared size of 11 succeeded, want an error")
	}
	wantListed(t, s, "")
}

// A store that is down must not look empty.
func testOutage(t *testing.T, s testStore) {
	o := put(t, s, "a", pseudoRandomBytes(10))

	s.setDown(true)
	_, listErr := s.List(t.Context(), "")
	_, readErr := readAt(t, s, o, 0, 10)
	for what, err := range map[string]error{
		"list": listErr, "read": readErr, "delete": s.Delete(t.Context(), "a"),
		"put": s.Put(t.Context(), objects.Object{Name: "b", Size: 1}, bytes.NewReader(pseudoRandomBytes(1))),
	} {
		if err == nil || errors.Is(err, fs.ErrNotExist) || errors.Is(err, io.EOF) {
			t.Errorf("%s during the outage: got error %v, want a failure other than ErrNotExist or EOF", what, err)
		}
	}

	s.setDown(false)
	wantListed(t, s, "", o)
	if got, err := readAt(t, s, o, 0, 10); !bytes.Equal(got, pseudoRandomBytes(10)) {
		t.Errorf("read after the outage = %x, %v; want the stored content", got, err)
	}
}
