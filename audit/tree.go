package audit

import (
	"crypto/sha256"
	"math/bits"
	"slices"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Hash is a SHA-256 hash: of a leaf, of an inner node, or the root of a tree.
type Hash = [sha256.Size]byte

// LeafHash is RFC 6962's hash of a leaf: SHA-256(0x00 ‖ body). The Content of a record is not part of it.
func LeafHash(body []byte) Hash {
	h := sha256.New()
	h.Write([]byte{0})
	h.Write(WithoutContent(body))
	var sum Hash
	h.Sum(sum[:0])
	return sum
}

// nodeHash is RFC 6962's hash of an inner node: SHA-256(0x01 ‖ left ‖ right).
func nodeHash(left, right Hash) Hash {
	var b [1 + 2*sha256.Size]byte
	b[0] = 1
	copy(b[1:], left[:])
	copy(b[1+sha256.Size:], right[:])
	return sha256.Sum256(b[:])
}

// Tree is an RFC 6962 tree that grows by leaves and remembers no more than the hashes along its right edge.
type Tree struct {
	size uint64
	edge []Hash // the roots of its complete subtrees, the largest first: one for each bit that is set in size
}

// NewTree returns an empty tree.
func NewTree() *Tree { return &Tree{} }

// RestoreTree returns the tree of a size whose right edge Edge once returned. The edge proves nothing by
// itself: only a root that is then found in a signed checkpoint shows that it was right.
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
	for range bits.TrailingZeros64(t.size) { // two subtrees of the same size are one now
		n := len(t.edge)
		t.edge = append(t.edge[:n-2], nodeHash(t.edge[n-2], t.edge[n-1]))
	}
}

// Size is the number of leaves.
func (t *Tree) Size() uint64 { return t.size }

// Root is the root hash; that of the empty tree is SHA-256 of nothing.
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

// Edge returns the hashes along the right edge, from the largest complete subtree to the smallest: at most
// 64.
func (t *Tree) Edge() []Hash { return slices.Clone(t.edge) }

// Clone returns a tree that grows apart from t.
func (t *Tree) Clone() *Tree { return &Tree{t.size, t.Edge()} }
