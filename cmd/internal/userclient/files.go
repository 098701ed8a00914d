package userclient

import (
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fileformat"
	"github.com/iapmesh/iapmesh/node/signin/login"
)

// These files are stored next to the profiles directory. Only a sign-in writes signInFile, so a token that
// arrives late cannot restore an old sign-in.
const (
	signInFile = "login.json"
	tokensFile = "tokens.json"
	// The statement has its own file, because an older CLI would drop it when it rewrites tokensFile.
	statementFile = "statement.json"
	meshFile      = "mesh.json" // outlives a sign-out

	// These files are empty. See AutoSignIn.
	lockFile    = "login.lock"
	failureFile = "login.failed"

	filesVersion = 1
)

type signIn struct {
	Version              int    `json:"version"`
	SignInHost           string `json:"sign_in_host"` // includes the port unless it is 443
	login.CommandLineKey        // in signInFile, Key is empty if it is stored in the system keyring
}

type rememberedMesh struct {
	Version    int    `json:"version"`
	SignInHost string `json:"sign_in_host"`
}

func remember(signInHost string) error {
	return write(meshFile, rememberedMesh{filesVersion, signInHost})
}

type tokens struct {
	Version int                        `json:"version"`
	Session string                     `json:"session"` // tokens of another session are ignored
	Hosts   map[string]login.HostToken `json:"hosts"`
}

func path(name string) (string, error) {
	dir, err := profile.Dir()
	return filepath.Join(filepath.Dir(dir), name), err
}

// checkFormat returns an error if any of the files was written by a newer iapmesh. The files belong together,
// so in that case none of them is used, replaced or deleted.
func checkFormat() error {
	for _, name := range []string{signInFile, tokensFile, statementFile, meshFile} {
		path, err := path(name)
		if err != nil {
			return err
		}
		if err := fileformat.CheckFile(path, filesVersion); err != nil {
			return err
		}
	}
	return nil
}

func write(name string, v any) error {
	if err := checkFormat(); err != nil {
		return err
	}
	data, err := json.Marshal(v)
	if err != nil {
		return fault.New(fault.Invalid, "write %s: %w", name, err)
	}
	_, err = writeText(name, append(data, '\n'))
	return err
}

// writeText atomically writes a file that only the user can read, and returns its path.
func writeText(name string, text []byte) (string, error) {
	path, err := path(name)
	if err != nil {
		return "", err
	}
	if err = os.MkdirAll(filepath.Dir(path), 0o700); err == nil {
		err = atomicfile.Write(path, text, 0o600)
	}
	if err != nil {
		return "", fault.New(fault.Invalid, "write %s: %w", path, err)
	}
	return path, nil
}

func read(name string, into any) error {
	if err := checkFormat(); err != nil {
		return err
	}
	path, err := path(name)
	if err != nil {
		return err
	}
	err = atomicfile.ReadJSON(path, into)
	if errors.Is(err, fs.ErrNotExist) {
		return fault.New(fault.Unauthenticated, "you are not signed in to the CLI")
	}
	if err != nil {
		return fault.New(fault.Invalid, "read %s: %w", path, err)
	}
	return nil
}

func remove(name string) error {
	path, err := path(name)
	if err != nil {
		return err
	}
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fault.New(fault.Invalid, "delete the sign-in: %w", err)
	}
	return nil
}
