package admincmd

import (
	"context"
	"os"
	"path/filepath"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// keyLookup is a fake key service that knows only the key with this ID.
type keyLookup struct {
	id  string
	err error
}

func (k keyLookup) GetKey(_ context.Context, ref string) (*iapmeshv1.GetKeyResponse, error) {
	if ref != k.id {
		return nil, fault.New(fault.NotFound, "no such key")
	}
	return &iapmeshv1.GetKeyResponse{}, k.err
}

// If a response is lost, the retry is refused. Deleting the file then would lose a key that admits nodes.
func TestKeyFileIsKeptIfKeyMayHaveBeenIssued(t *testing.T) {
	t.Parallel()

	for name, tc := range map[string]struct {
		lookupErr error
		kept      bool
	}{
		"registered":    {nil, true},
		"refused":       {fault.New(fault.NotFound, "no such key"), false},
		"lookup failed": {fault.New(fault.Unavailable, "no leader"), true},
	} {
		path := filepath.Join(t.TempDir(), "new.key")
		secret, file, err := newKey([32]byte{}, path)
		must.Do(t, err)

		conflict := fault.New(fault.Conflict, "it has a successor")
		err = keyRefused(t.Context(), keyLookup{secret.ID(), tc.lookupErr}, file, secret, conflict)
		if !fault.Is(err, fault.Conflict) {
			t.Errorf("%s: got error %v, want Conflict", name, err)
		}
		if _, err := os.Stat(path); (err == nil) != tc.kept {
			t.Errorf("%s: stat of the key file returned %v, want file kept = %v", name, err, tc.kept)
		}
	}
}
