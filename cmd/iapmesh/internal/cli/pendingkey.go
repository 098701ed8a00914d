package cli

import (
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/credential"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/system"
)

// PendingKey is the private key of a new administrator whose profile does not exist yet, because the
// certificate has not arrived. The key is written to disk before it is sent to the mesh for certification.
// The mesh accepts the same key again, so rerunning an interrupted command completes the profile.
type PendingKey struct {
	PEM string // for profile.Profile.Key
	CSR []byte

	file   string
	reused bool // whether an earlier command may have registered the key
}

// NewPendingKey generates the key for an administrator's profile at path, or reads the key that an earlier
// command has left for the same path and name.
func NewPendingKey(path, name string) (*PendingKey, error) {
	k := &PendingKey{file: fmt.Sprintf("%s.%.64s.pending", path, url.PathEscape(name))}
	info, err := os.Lstat(k.file)
	if err == nil {
		return k, k.read(info)
	}

	var generated profile.Profile
	if k.CSR, err = profile.NewKey(&generated); err != nil {
		return nil, err
	}
	k.PEM = generated.Key

	err = os.MkdirAll(filepath.Dir(path), 0o700)
	if err == nil {
		err = atomicfile.Write(k.file, []byte(k.PEM), 0o600)
	}
	if err != nil {
		return nil, fault.New(fault.Invalid, "profile %s cannot be written: %w", path, err)
	}
	return k, nil
}

func (k *PendingKey) read(info fs.FileInfo) error {
	// Require a private file. In a shared directory, another user could otherwise choose the new
	// administrator's key.
	uid, _, hasOwner := system.Owner(info)
	if !info.Mode().IsRegular() || hasOwner && uid != os.Geteuid() || credential.OpenToOthers(k.file, info) {
		return fault.New(fault.Invalid, "%s is not a private file of yours: delete it, or choose a different "+
			"--profile-out", k.file)
	}

	data, err := os.ReadFile(k.file)
	if err == nil {
		k.PEM, k.reused = string(data), true
		k.CSR, err = profile.CSRFor(k.PEM)
	}
	if err != nil {
		return fault.New(fault.Invalid, "read the pending key %s: %w", k.file, err)
	}
	return nil
}

// Remove deletes the key file. Call it once the profile holds the key.
func (k *PendingKey) Remove() { _ = os.Remove(k.file) }

// Failed returns err with advice added. It deletes the key file only if the mesh has certainly not registered
// the key.
func (k *PendingKey) Failed(err error, mayBeRegistered bool) error {
	advice := HintOf(err)
	if advice != "" {
		advice += " "
	}

	switch {
	case mayBeRegistered:
		return Hint(err, "%sThe new administrator's key was kept in %s. To complete the profile, rerun the same "+
			"command.", advice, k.file)
	case k.reused:
		return Hint(err, "%sThe key in %s is from an earlier attempt. To start over with a new key, delete that "+
			"file.", advice, k.file)
	}

	k.Remove()
	return err
}
