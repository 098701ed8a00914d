package snapshotfile_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fileformat"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
)

// keyProviders returns a seal.Directory with the key providers at these URLs.
func keyProviders(urls ...string) seal.Directory { return seal.Directory{URLs: urls} }

func sample(entries, size int) *snapshotfile.Snapshot {
	s := &snapshotfile.Snapshot{Header: snapshotfile.Header{
		Mesh: "m-1", TrustDomain: "mesh.test", Revision: revision.Revision{Epoch: 1, Index: 42},
		TakenAt: time.Unix(1_700_000_000, 0).UTC(), By: "admin/root",
		OpeningKey: bytes.Repeat([]byte{7}, 32),
		Groups:     []snapshotfile.AudienceWrap{{Name: "control", Version: 3, Wrapped: []byte("wrapped")}},
	}}
	for i := range entries {
		s.Entries = append(s.Entries, snapshotfile.Entry{
			Key: fmt.Sprintf("node/n-%06d", i), Value: bytes.Repeat([]byte{byte(i)}, size),
			Revision: revision.Revision{Epoch: 1, Index: uint64(i + 1)},
		})
	}
	return s
}

// writeSnapshot writes s to a temporary file, and returns its path and the URL of the key provider that
// decrypts it.
func writeSnapshot(t testing.TB, s *snapshotfile.Snapshot) (path, provider string) {
	t.Helper()
	dir := t.TempDir()
	path, provider = filepath.Join(dir, "mesh.snapshot"), "file://"+filepath.Join(dir, "key")
	if err := snapshotfile.Create(t.Context(), path, keyProviders(provider), s); err != nil {
		t.Fatal(err)
	}
	return path, provider
}

func TestCreateAndOpenRoundTrip(t *testing.T) {
	t.Parallel()
	for name, s := range map[string]*snapshotfile.Snapshot{
		"nothing": sample(0, 0), "a few": sample(3, 10), "many": sample(5000, 100), "large": sample(3, 1<<20),
		"empty values": sample(10, 0),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			path, provider := writeSnapshot(t, s)
			info, err := os.Stat(path)
			if err != nil || info.Mode().Perm() != 0o600 {
				t.Errorf("snapshot file mode = %v (error: %v), want 0600", info.Mode(), err)
			}

			for _, providers := range [][]string{nil, {provider},
				{"base64key://" + strings.Repeat("A", 43) + "=", provider}} {
				got, err := snapshotfile.Open(t.Context(), path, keyProviders(providers...))
				if err != nil {
					t.Fatal(err)
				}
				if diff := cmp.Diff(s, got,
					cmp.Comparer(func(a, b []byte) bool { return bytes.Equal(a, b) })); diff != "" {
					t.Errorf("snapshot (-written +read):\n%.2000s", diff)
				}
			}

			if err := snapshotfile.Create(t.Context(), path, keyProviders(provider), s); !fault.Is(err, fault.Conflict) {
				t.Errorf("Create over an existing file: got error %v, want Conflict", err)
			}
		})
	}
}

func TestOpenRejectsAnyModifiedOrTruncatedFile(t *testing.T) {
	t.Parallel()
	path, _ := writeSnapshot(t, sample(3, 10))
	good, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}

	bad := filepath.Join(filepath.Dir(path), "bad.snapshot")
	refused := func(what string, content []byte) {
		t.Helper()
		if err := os.WriteFile(bad, content, 0o600); err != nil {
			t.Fatal(err)
		}
		if s, err := snapshotfile.Open(t.Context(), bad, keyProviders()); err == nil {
			t.Errorf("%s: Open succeeded with the header %v, want an error", what, s.Header)
		}
	}

	for i := range good {
		for _, mask := range []byte{1, 0x80} {
			content := bytes.Clone(good)
			content[i] ^= mask
			refused(fmt.Sprintf("byte %d ^ %#x", i, mask), content)
		}
	}
	for n := range good {
		refused(fmt.Sprintf("cut off at %d", n), good[:n])
	}
	refused("a byte more", append(bytes.Clone(good), 0))
	refused("twice", append(bytes.Clone(good), good...))
}

func TestOpenRejectsReorderedOrForeignChunks(t *testing.T) {
	t.Parallel()
	path, provider := writeSnapshot(t, sample(40, 10_000))
	other := filepath.Join(filepath.Dir(path), "other.snapshot")
	if err := snapshotfile.Create(t.Context(), other, keyProviders(provider), sample(40, 10_000)); err != nil {
		t.Fatal(err)
	}

	head, chunks := split(t, path)
	_, others := split(t, other)
	if len(chunks) < 4 {
		t.Fatalf("the file has %d chunks, want at least 4 to reorder", len(chunks))
	}
	n := len(chunks)

	for name, order := range map[string][][]byte{
		"exchanged":        append([][]byte{chunks[1], chunks[0]}, chunks[2:]...),
		"left out":         append([][]byte{chunks[0]}, chunks[2:]...),
		"the last missing": chunks[:n-1],
		"the last first":   append([][]byte{chunks[n-1]}, chunks...),
		"twice":            append([][]byte{chunks[0], chunks[0]}, chunks[1:]...),
		"another file's":   append([][]byte{others[0]}, chunks[1:]...),
		"all another's":    others,
	} {
		content := bytes.Clone(head)
		for _, c := range order {
			content = append(content, c...)
		}

		bad := filepath.Join(t.TempDir(), "bad")
		if err := os.WriteFile(bad, content, 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := snapshotfile.Open(t.Context(), bad, keyProviders(provider)); !fault.Is(err, fault.Invalid) {
			t.Errorf("Open with altered chunks (%s): got error %v, want Invalid", name, err)
		}
	}
}

// split splits a snapshot file into its header and its encrypted chunks.
func split(t *testing.T, path string) (head []byte, chunks [][]byte) {
	t.Helper()
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	size := func(b []byte) int { return 4 + int(b[0])<<24 + int(b[1])<<16 + int(b[2])<<8 + int(b[3]) }
	const magic = 17
	n := magic + size(content[magic:])
	head, content = content[:n], content[n:]
	for len(content) > 0 {
		n := size(content)
		chunks, content = append(chunks, content[:n]), content[n:]
	}
	return head, chunks
}

func TestSnapshotIsEncryptedAndNeedsItsKey(t *testing.T) {
	t.Parallel()
	path, provider := writeSnapshot(t, sample(3, 10))
	secret, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}

	if bytes.Contains(secret, []byte("n-000001")) || bytes.Contains(secret, bytes.Repeat([]byte{7}, 32)) {
		t.Error("the file contains a record key or the opening key in plaintext, want both encrypted")
	}

	key := strings.TrimPrefix(provider, "file://")
	if err := os.Rename(key, key+".away"); err != nil {
		t.Fatal(err)
	}

	if _, err := snapshotfile.Open(t.Context(), path, keyProviders()); !fault.Is(err, fault.Unavailable) ||
		!strings.Contains(err.Error(), "does not exist") {
		t.Errorf("Open without the key file: got error %v, want Unavailable with \"does not exist\"", err)
	}
	if _, err := snapshotfile.Open(t.Context(), path,
		keyProviders("base64key://"+strings.Repeat("A", 43)+"=")); !fault.Is(err, fault.Unavailable) {
		t.Errorf("Open with a different key: got error %v, want Unavailable", err)
	}
	if _, err := snapshotfile.Open(t.Context(), path, keyProviders(provider+".away")); err != nil {
		t.Errorf("Open with the moved key file: got error %v, want success", err)
	}
	if _, err := snapshotfile.Open(t.Context(), key+".away", keyProviders()); !fault.Is(err, fault.Invalid) {
		t.Errorf("Open of a file that is not a snapshot: got error %v, want Invalid", err)
	}
}

// The decrypted body is treated as untrusted input: decoding must either fail with Invalid, or produce a
// snapshot that can be encoded again.
func FuzzDecode(f *testing.F) {
	for _, s := range []*snapshotfile.Snapshot{sample(0, 0), sample(2, 5), sample(3, 200)} {
		var body bytes.Buffer
		if err := snapshotfile.Encode(&body, s); err != nil {
			f.Fatal(err)
		}
		f.Add(body.Bytes())
		f.Add(body.Bytes()[:body.Len()/2])
		f.Add(append(body.Bytes(), 0))
	}
	f.Add([]byte{0xff, 0xff, 0xff, 0xff, 0x7f})

	f.Fuzz(func(t *testing.T, body []byte) {
		s, err := snapshotfile.Decode(bytes.NewReader(body))
		if err != nil {
			if fault.KindOf(err) != fault.Invalid {
				t.Errorf("Decode error has kind %v, want Invalid: %v", fault.KindOf(err), err)
			}
			return
		}

		var again bytes.Buffer
		if err := snapshotfile.Encode(&again, s); err != nil {
			t.Errorf("Encode of a decoded snapshot: got error %v, want success", err)
		}
	})
}

// The whole file is untrusted input: whatever its envelope and chunks contain, it must open only if it was
// written with the given key.
func FuzzOpen(f *testing.F) {
	path, _ := writeSnapshot(f, sample(2, 5))
	good, err := os.ReadFile(path)
	if err != nil {
		f.Fatal(err)
	}
	f.Add(good)
	f.Add(good[:40])
	f.Add([]byte("IAPMESH SNAPSHOT\x01\xff\xff\xff\xff"))

	f.Fuzz(func(t *testing.T, content []byte) {
		file := filepath.Join(t.TempDir(), "f")
		if err := os.WriteFile(file, content, 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := snapshotfile.Open(t.Context(), file,
			keyProviders("base64key://"+strings.Repeat("A", 43)+"=")); err == nil && !bytes.Equal(content, good) {
			t.Error("Open accepted a file that was not written with this key, want an error")
		}
	})
}

func TestFileVersionDependsOnFormatRecord(t *testing.T) {
	t.Parallel()
	raised := sample(3, 10)
	raised.Entries = slices.Insert(raised.Entries, 0, snapshotfile.Entry{Key: "meta/format", Value: []byte{1}})
	for want, s := range map[string]*snapshotfile.Snapshot{
		"IAPMESH SNAPSHOT\x01": sample(3, 10), // the only version that release 0.2 reads
		"IAPMESH SNAPSHOT\x02": raised,
	} {
		path, provider := writeSnapshot(t, s)
		content, err := os.ReadFile(path)
		if err != nil || !bytes.HasPrefix(content, []byte(want)) {
			t.Fatalf("the file begins with %.17q, want %q: %v", content, want, err)
		}

		got, err := snapshotfile.Open(t.Context(), path, keyProviders(provider))
		if err != nil || !cmp.Equal(got.Entries, s.Entries) {
			t.Errorf("file with the prefix %q: the entries were not read back unchanged (error: %v)", want, err)
		}

		openAs := func(version byte) error {
			content[len(want)-1] = version
			if err := os.WriteFile(path, content, 0o600); err != nil {
				t.Fatal(err)
			}
			_, err := snapshotfile.Open(t.Context(), path, keyProviders(provider))
			return err
		}
		if err := openAs(3 - s.Version()); !fault.Is(err, fault.Invalid) {
			t.Errorf("Open of the file %q relabeled as the other version: got error %v, want Invalid", want, err)
		}
		if err := openAs(3); !errors.Is(err, fileformat.ErrNewer) {
			t.Errorf("Open of a version 3 file: got error %v, want ErrNewer", err)
		}
	}
}
