package rendezvous

import "hash/fnv"

// Key stands for a node where thousands are ranked: a rank takes two multiplications. Nodes of different
// releases must agree on ranks, so the numbers never change.
type Key uint64

// KeyOf returns the key of the node with this id.
func KeyOf(id string) Key {
	h := fnv.New64a()
	_, _ = h.Write([]byte(id)) // it never fails
	return Key(mix(h.Sum64()))
}

// Rank is lowest for the server that k prefers.
func (k Key) Rank(server Key) uint64 { return mix(uint64(k ^ server)) }

// mix is the last step of SplitMix64.
func mix(x uint64) uint64 {
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}
