package snapshotfile

import "io"

// Decode exposes decode, which parses the decrypted body of a snapshot, to the fuzz target.
func Decode(r io.Reader) (*Snapshot, error) { return decode(r) }

// Encode exposes encode to the tests.
func Encode(w io.Writer, s *Snapshot) error { return encode(w, s) }
