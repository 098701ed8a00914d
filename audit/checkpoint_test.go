package audit_test

import (
	"bytes"
	"crypto/ed25519"
	"crypto/sha256"
	"fmt"
	"strings"
	"testing"

	"golang.org/x/mod/sumdb/note"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
)

func testKey(n byte) ed25519.PrivateKey {
	return ed25519.NewKeyFromSeed(bytes.Repeat([]byte{n}, ed25519.SeedSize))
}

func testPublicKey(n byte) ed25519.PublicKey { return testKey(n).Public().(ed25519.PublicKey) }

func signCheckpoint(t testing.TB, c audit.Checkpoint, keySeed byte) []byte {
	t.Helper()
	signed, err := c.Sign(audit.SignWith(testKey(keySeed)))
	if err != nil {
		t.Fatal(err)
	}
	return signed
}

func TestCheckpointIsStandardSignedNote(t *testing.T) {
	t.Parallel()
	c := audit.Checkpoint{Mesh: "m", Node: "n1", Run: 0xabc, Size: 3, Root: audit.Hash{1}, Time: testTime(9)}
	signed := signCheckpoint(t, c, 1)
	got, err := audit.OpenCheckpoint(signed, "n1", testPublicKey(1))
	if err != nil || got != c {
		t.Fatalf("OpenCheckpoint = %+v, %v; want %+v and no error", got, err, c)
	}

	// Third-party tools can verify the checkpoint, because it uses the C2SP signed note format and verifier
	// key.
	vkey, err := note.NewEd25519VerifierKey("iapmesh/audit/v1/m/n1/0000000000000abc", testPublicKey(1))
	if err != nil {
		t.Fatal(err)
	}
	verifier, err := note.NewVerifier(vkey)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := note.Open(signed, note.VerifierList(verifier)); err != nil {
		t.Errorf("note.Open rejected the checkpoint: %v", err)
	}
}

func TestOpenCheckpointRejectsInvalidNotes(t *testing.T) {
	t.Parallel()
	good := audit.Checkpoint{Mesh: "m", Node: "n1", Run: 1, Size: 3, Time: testTime(9)}
	signed := string(signCheckpoint(t, good, 1))

	for name, tc := range map[string]struct {
		note string
		node string
		key  byte
		kind fault.Kind
	}{
		"another key":        {signed, "n1", 2, fault.Denied},
		"another node":       {signed, "n2", 1, fault.Denied},
		"a changed size":     {strings.Replace(signed, "\n3\n", "\n4\n", 1), "n1", 1, fault.Denied},
		"a changed time":     {strings.Replace(signed, "09.123", "09.124", 1), "n1", 1, fault.Denied},
		"a size with a zero": {strings.Replace(signed, "\n3\n", "\n03\n", 1), "n1", 1, fault.Invalid},
		"no signature":       {signed[:strings.Index(signed, "—")], "n1", 1, fault.Denied},
		"another line":       {strings.Replace(signed, "\ntime", "\nx\ntime", 1), "n1", 1, fault.Invalid},
		"too long":           {signed + strings.Repeat("x", audit.MaxNote), "n1", 1, fault.Invalid},
		"nothing":            {"", "n1", 1, fault.Invalid},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if _, err := audit.OpenCheckpoint([]byte(tc.note), tc.node, testPublicKey(tc.key)); !fault.Is(err, tc.kind) {
				t.Errorf("OpenCheckpoint: got error %v, want kind %v", err, tc.kind)
			}
		})
	}

	for _, name := range []string{"", "a b", "a/b", "a+b", "a\nb", strings.Repeat("x", 254)} {
		c := good
		c.Node = name
		if _, err := c.Sign(audit.SignWith(testKey(1))); !fault.Is(err, fault.Invalid) {
			t.Errorf("Sign with the invalid node name %q: got error %v, want Invalid", name, err)
		}
	}
}

func TestCountersignPreservesNodeSignature(t *testing.T) {
	t.Parallel()
	c := audit.Checkpoint{Mesh: "m", Node: "n1", Run: 1, Size: 3, Time: testTime(9)}
	signed, err := audit.Countersign(signCheckpoint(t, c, 1), "agg", audit.SignWith(testKey(3)), testTime(10))
	if err != nil {
		t.Fatal(err)
	}

	if _, err := audit.OpenCheckpoint(signed, "n1", testPublicKey(1)); err != nil {
		t.Errorf("node signature does not verify after countersigning: %v", err)
	}
	when, err := audit.VerifyCountersignature(signed, "agg", testPublicKey(3))
	if err != nil || when.Unix() != 10 {
		t.Errorf("VerifyCountersignature = %v, %v; want Unix time 10 and no error", when, err)
	}

	if _, err := audit.VerifyCountersignature(signed, "agg", testPublicKey(1)); !fault.Is(err, fault.Denied) {
		t.Errorf("VerifyCountersignature with the wrong key: got error %v, want Denied", err)
	}
	if _, err := audit.VerifyCountersignature(signed, "agg2", testPublicKey(3)); !fault.Is(err, fault.Denied) {
		t.Errorf("VerifyCountersignature with the wrong aggregator name: got error %v, want Denied", err)
	}

	later, err := audit.Countersign(signed, "agg", audit.SignWith(testKey(3)), testTime(11))
	if err != nil {
		t.Fatal(err)
	}
	if n := bytes.Count(later, []byte("— ")); n != 2 {
		t.Errorf("signatures after countersigning twice = %d, want 2", n)
	}
}

// referenceRoot computes the Merkle tree root exactly as RFC 6962 defines it.
func referenceRoot(leaves [][]byte) [32]byte {
	switch n := len(leaves); n {
	case 0:
		return sha256.Sum256(nil)
	case 1:
		return sha256.Sum256(append([]byte{0}, leaves[0]...))
	default:
		k := 1
		for k*2 < n {
			k *= 2
		}
		l, r := referenceRoot(leaves[:k]), referenceRoot(leaves[k:])
		return sha256.Sum256(append(append([]byte{1}, l[:]...), r[:]...))
	}
}

func TestMerkleTreeMatchesRFC6962AndResumesFromSavedState(t *testing.T) {
	t.Parallel()
	tree := audit.NewTree()
	var leaves [][]byte

	for i := range 70 {
		if tree.Root() != referenceRoot(leaves) {
			t.Fatalf("root of the tree with %d leaves differs from the RFC 6962 reference", i)
		}
		restored, err := audit.EdgeOf(7, tree).Tree()
		if err != nil || restored.Root() != tree.Root() || restored.Size() != uint64(i) {
			t.Fatalf("tree restored from its edge at %d leaves: error %v, want no error and the same root and size", i, err)
		}

		leaf := fmt.Append(nil, "leaf", i)
		leaves = append(leaves, leaf)
		if i%2 == 0 {
			tree = restored
		}
		tree.Append(audit.LeafHash(leaf))
	}

	if _, err := audit.RestoreTree(3, make([]audit.Hash, 1)); !fault.Is(err, fault.Invalid) {
		t.Errorf("RestoreTree with an edge of the wrong length: got error %v, want Invalid", err)
	}
}

func FuzzOpenCheckpoint(f *testing.F) {
	c := audit.Checkpoint{Mesh: "m", Node: "n1", Run: 1, Size: 3, Time: testTime(9)}
	signed, err := c.Sign(audit.SignWith(testKey(1)))
	if err != nil {
		f.Fatal(err)
	}
	f.Add(signed)
	f.Add([]byte("iapmesh/audit/v1/m/n1/0000000000000001\n3\n\ntime\n\n"))

	f.Fuzz(func(t *testing.T, b []byte) {
		got, err := audit.OpenCheckpoint(b, "n1", testPublicKey(1))
		if err == nil && got != c {
			t.Errorf("OpenCheckpoint accepted %q as %+v, a checkpoint that was never signed", b, got)
		}
		_, _ = audit.VerifyCountersignature(b, "agg", testPublicKey(3))
		_, _ = audit.Countersign(b, "agg", audit.SignWith(testKey(3)), testTime(1))
	})
}
