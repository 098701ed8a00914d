package session

import (
	"crypto/ed25519"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fileformat"
	"github.com/iapmesh/iapmesh/internal/revision"
)

const (
	keySuffix  = ".key"
	maxKeyFile = 16 << 10
)

// keyFile is the content of a <kid>.key file, before encryption.
type keyFile struct {
	Version   int               `json:"version"`
	Seed      []byte            `json:"seed"`
	Created   time.Time         `json:"created"`
	Announced revision.Revision `json:"announced"` // zero until the key is announced
}

// sealContext binds a key file's encryption to its node and key ID, so that a file copied from elsewhere
// cannot be decrypted.
func sealContext(node, kid string) []byte {
	return []byte("iapmesh/session-key/v1/" + node + "/" + kid)
}

// readKeys reads every key in dir, creating dir if necessary. A file that cannot be decrypted is an error,
// because a node that continued without it would sign with a different key than its record specifies.
func readKeys(dir, node string, s Sealer) (map[string]*ownKey, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("session keys: %w", err)
	}
	files, err := os.ReadDir(dir)
	if err != nil {
		return nil, fmt.Errorf("session keys: %w", err)
	}

	own := map[string]*ownKey{}
	for _, f := range files {
		kid, ok := strings.CutSuffix(f.Name(), keySuffix)
		if !ok {
			if strings.HasPrefix(f.Name(), ".") {
				_ = os.Remove(filepath.Join(dir, f.Name())) // a temporary file left by a crash; it was never used
			}
			continue
		}

		key, err := readKey(filepath.Join(dir, f.Name()), node, kid, s)
		if errors.Is(err, fileformat.ErrNewer) {
			return nil, fmt.Errorf("session key %s: %w", filepath.Join(dir, f.Name()), err)
		}
		if err != nil {
			return nil, fmt.Errorf(
				"session key %s: %w; if the file is damaged, move it out of its directory and the node will "+
					"generate a new session key",
				filepath.Join(dir, f.Name()), err)
		}
		own[kid] = key
	}
	return own, nil
}

func readKey(path, node, kid string, s Sealer) (*ownKey, error) {
	info, err := os.Stat(path)
	if err != nil {
		return nil, err
	}
	if info.Size() > maxKeyFile {
		return nil, fault.New(fault.Invalid, "the file has %d bytes, but the limit is %d", info.Size(), maxKeyFile)
	}

	sealed, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	plain, err := s.Open(sealed, sealContext(node, kid))
	if err != nil {
		return nil, fmt.Errorf("decrypt: %w", err)
	}

	if err := fileformat.CheckJSON(plain, 1); err != nil {
		return nil, err
	}
	var f keyFile
	if err := json.Unmarshal(plain, &f); err != nil || f.Version != 1 || len(f.Seed) != ed25519.SeedSize {
		return nil, fault.New(fault.Internal, "it is not a version 1 session key")
	}

	key := &ownKey{kid: kid, private: ed25519.NewKeyFromSeed(f.Seed), created: f.Created, announced: f.Announced}
	if KIDOf(key.public()) != kid {
		return nil, fault.New(fault.Internal, "the file contains another key")
	}
	return key, nil
}

// writeKey atomically replaces the key's file. Once it returns, the key survives a power failure.
func writeKey(dir, node string, s Sealer, k *ownKey) (err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("save session key %s: %w", k.kid, err)
		}
	}()
	plain, err := json.Marshal(keyFile{Version: 1, Seed: k.private.Seed(), Created: k.created,
		Announced: k.announced})
	if err != nil {
		return err
	}
	sealed, err := s.Seal(plain, sealContext(node, k.kid))
	if err != nil {
		return err
	}
	return atomicfile.Write(filepath.Join(dir, k.kid+keySuffix), sealed, 0o600)
}

func removeKey(dir, kid string) error {
	if err := os.Remove(filepath.Join(dir, kid+keySuffix)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("delete session key %s: %w", kid, err)
	}
	return atomicfile.SyncDir(dir)
}
