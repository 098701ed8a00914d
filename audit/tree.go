package audit

import (
	"crypto/sha256"
	"math/bits"
	"slices"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Hash is the SHA-256 hash of a leaf, an interior node or the root of a tree.
type Hash = [sha256.Size]byte

// LeafHash returns the RFC 6962 leaf hash, SHA-256(0x00 ‖ body). The record's Content is excluded.
func LeafHash(body []byte) Hash {
	h := sha256.New()
	h.Write([]byte{0})
	h.Write(WithoutContent(body))
	var sum Hash
	h.Sum(sum[:0])
	return sum
}

// nodeHash returns the RFC 6962 hash of an interior node, SHA-256(0x01 ‖ left ‖ right).
func nodeHash(left, right Hash) Hash {
	var b [1 + 2*sha256.Size]byte
	b[0] = 1
	copy(b[1:], left[:])
	copy(b[1+sha256.Size:], right[:])
	return sha256.Sum256(b[:])
}

// Tree is an append-only RFC 6962 Merkle tree that stores only the hashes along its right edge.
type Tree struct {
	size uint64
	edge []Hash // roots of the complete subtrees, largest first, one for each set bit in size
}

// NewTree returns an empty tree.
func NewTree() *Tree { return &Tree{} }

// RestoreTree rebuilds a tree from its size and the hashes that Edge returned. The edge proves nothing by
// itself. It can be trusted only after the tree's root has matched a signed checkpoint.
func RestoreTree(size uint64, edge []Hash) (*Tree, error) {
	if want := bits.OnesCount64(size); len(edge) != want {
		return nil, fault.New(fault.Invalid, "audit tree of %d leaves: its edge has %d hashes, must be %d", size,
			len(edge), want)
	}
	return &Tree{size, slices.Clone(edge)}, nil
}

// Append adds a leaf.
func (t *Tree) Append(leaf Hash) {
	t.edge = append(t.edge, leaf)
	t.size++
	for range bits.TrailingZeros64(t.size) { // merge subtrees of equal size
		n := len(t.edge)
		t.edge = append(t.edge[:n-2], nodeHash(t.edge[n-2], t.edge[n-1]))
	}
}

// Size returns the number of leaves.
func (t *Tree) Size() uint64 { return t.size }

// Root returns the root hash. The root of an empty tree is the SHA-256 of the empty string.
func (t *Tree) Root() Hash {
	last := len(t.edge) - 1
	if last < 0 {
		return sha256.Sum256(nil)
	}
	root := t.edge[last]
	for _, left := range slices.Backward(t.edge[:last]) {
		root = nodeHash(left, root)
	}
	return root
}

// Edge returns the hashes along the right edge, from the largest complete subtree to the smallest. There are
// at most 64.
func (t *Tree) Edge() []Hash { return slices.Clone(t.edge) }

// Clone returns an independent copy of t.
func (t *Tree) Clone() *Tree { return &Tree{t.size, t.Edge()} }
