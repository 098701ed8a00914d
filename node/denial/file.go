package denial

import (
	"encoding/binary"
	"errors"
	"io/fs"
	"os"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
)

// A node keeps the signed denials that the mesh has not committed yet in a file, which is encrypted with the
// data directory's key. Its plaintext is a list of signed denials in their wire format, each prefixed with
// its length as a big-endian uint16.
const (
	fileName    = "denials.sealed"
	fileContext = "iapmesh/denials/v1"
)

// Stored is a denial in the file.
type Stored struct {
	*keyring.SignedDenial
	Raw []byte // the wire format
}

// ReadFile returns a node's denials in the order of their arrival, without verifying their signatures. A
// missing file holds no denials. ReadFile returns Invalid if the file is unreadable or damaged.
func ReadFile(id *identity.Identity) ([]Stored, error) {
	file := id.Path(fileName)
	sealed, err := os.ReadFile(file)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, fault.New(fault.Invalid, "signed denials: %w", err)
	}

	var entries []Stored
	plain, err := id.Sealer.Open(sealed, []byte(fileContext))
	if err == nil {
		entries, err = decodeFile(plain)
	}
	if err != nil {
		return nil, fault.New(fault.Invalid,
			"%s is damaged: it holds administrators' revocations that the mesh has not committed yet; move it "+
				"aside only if the mesh has all of them (iapmesh get revocations): %w", file, err)
	}
	return entries, nil
}

func decodeFile(plain []byte) (entries []Stored, err error) {
	for len(plain) > 0 {
		if len(plain) < 2 || len(plain)-2 < int(binary.BigEndian.Uint16(plain)) {
			return nil, fault.New(fault.Invalid, "it is incomplete")
		}

		end := 2 + int(binary.BigEndian.Uint16(plain))
		raw := plain[2:end]
		plain = plain[end:]

		denial, err := state.ParseDenial(raw)
		if err != nil {
			return nil, err
		}
		entries = append(entries, Stored{SignedDenial: denial, Raw: raw})
	}
	return entries, nil
}

// WriteFile atomically replaces a node's denials. Each denial is in its wire format.
func WriteFile(id *identity.Identity, denials [][]byte) error {
	var plain []byte
	for _, raw := range denials {
		plain = binary.BigEndian.AppendUint16(plain, uint16(len(raw)))
		plain = append(plain, raw...)
	}

	sealed, err := id.Sealer.Seal(plain, []byte(fileContext))
	if err != nil {
		return err
	}
	return identity.WriteFile(id.Path(fileName), sealed)
}
