package rendezvous

import "hash/fnv"

// Key is a hash of a node ID for ranking thousands of nodes cheaply, with two multiplications per rank. Nodes
// of different releases must agree on ranks, so the hash functions must never change.
type Key uint64

// KeyOf returns the key of the node with this id.
func KeyOf(id string) Key {
	h := fnv.New64a()
	_, _ = h.Write([]byte(id)) // never fails
	return Key(mix(h.Sum64()))
}

// Rank returns k's rank for a server. The server with the lowest rank is preferred.
func (k Key) Rank(server Key) uint64 { return mix(uint64(k ^ server)) }

// mix is the last step of SplitMix64.
func mix(x uint64) uint64 {
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}
