// Package credential reads secrets from the sources that a configuration file names, so that the file itself
// contains no secrets. The package never logs, and its errors never include what was read.
package credential

import (
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/system"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
)

// Credential specifies where to read a secret from. Exactly one field must be set.
type Credential struct {
	File       string `yaml:"file"`       // mode 0600 or stricter
	Env        string `yaml:"env"`        // name of an environment variable
	FD         int    `yaml:"fd"`         // an open file descriptor, 3 or above
	Credential string `yaml:"credential"` // a systemd credential's name
	// Text is allowed only for join.key, which package node reads itself. This package rejects it.
	Text string `yaml:"text"`
}

// Validate checks the credential. field is the path of the configuration field to name in errors.
func (c Credential) Validate(field string) error {
	if c.Text != "" {
		return diag.FieldError(field+".text",
			": secrets are not allowed in this file: use file, env, fd or credential")
	}
	given := 0
	for _, set := range []bool{c.File != "", c.Env != "", c.FD != 0, c.Credential != ""} {
		if set {
			given++
		}
	}
	if given != 1 {
		return diag.FieldError(field, ": set exactly one of file, env, fd and credential")
	}
	if c.FD != 0 && c.FD < 3 {
		return diag.FieldError(field+".fd", " %d: must be 3 or higher", c.FD)
	}
	return nil
}

// maxCredential is the maximum size of a credential, in bytes.
const maxCredential = 64 << 10

// Read returns the secret, without surrounding white space. It rejects a file that other users can read.
func (c Credential) Read() (string, error) {
	if err := c.Validate("credential"); err != nil {
		return "", err
	}

	switch {
	case c.Env != "":
		value, ok := os.LookupEnv(c.Env)
		if !ok {
			return "", fault.New(fault.Invalid, "credential: the environment variable %s is not set", c.Env)
		}
		return readSecret(strings.NewReader(value), "the environment variable "+c.Env)
	case c.FD != 0:
		f := os.NewFile(uintptr(c.FD), "credential")
		if f == nil {
			return "", fault.New(fault.Invalid, "credential: file descriptor %d is not open", c.FD)
		}
		defer f.Close()
		return readSecret(f, fmt.Sprintf("file descriptor %d", c.FD))
	}

	path := c.File
	if c.Credential != "" {
		dir := os.Getenv("CREDENTIALS_DIRECTORY")
		if dir == "" || c.Credential != filepath.Base(c.Credential) {
			return "", fault.New(fault.Invalid, "credential %q: it is not a plain name, or systemd has not set "+
				"CREDENTIALS_DIRECTORY",
				c.Credential)
		}
		path = filepath.Join(dir, c.Credential)
	}

	f, err := os.Open(path)
	if err != nil {
		return "", fault.New(fault.Invalid, "credential: %w", err)
	}
	defer f.Close()

	info, err := f.Stat()
	if err != nil {
		return "", fault.New(fault.Invalid, "credential: %w", err)
	}

	if OpenToOthers(path, info) {
		return "", fault.New(fault.Invalid, "credential %s: other users can read it (mode %04o): run %s",
			path, info.Mode().Perm(), system.Unshare(path))
	}
	return readSecret(f, path)
}

// OpenToOthers reports whether the file at path, which info describes, is a regular file that other users can
// access.
//
// systemd 254 and later grant a service access to its credentials through an ACL, whose mask looks like group
// read permission (https://github.com/systemd/systemd/issues/29435). So mode 0440 counts as private in
// systemd's credentials directory.
func OpenToOthers(path string, info fs.FileInfo) bool {
	if !info.Mode().IsRegular() || !system.Shared(path, info) {
		return false
	}
	return info.Mode().Perm() != 0o440 || !FromSystemd(path)
}

// FromSystemd reports whether a path leads to a file in $CREDENTIALS_DIRECTORY, where systemd puts a copy
// of each credential when the service starts.
func FromSystemd(path string) bool {
	credentials, err := os.Stat(os.Getenv("CREDENTIALS_DIRECTORY"))
	if err != nil {
		return false
	}
	if path, err = filepath.EvalSymlinks(path); err != nil {
		return false
	}
	dir, err := os.Stat(filepath.Dir(path))
	return err == nil && os.SameFile(dir, credentials)
}

func readSecret(r io.Reader, name string) (string, error) {
	data, err := usertext.Read(name, r, maxCredential)
	if err != nil {
		return "", fmt.Errorf("credential: %w", err)
	}
	return strings.TrimSpace(string(data)), nil
}
