package usercmd

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/mysqlport"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/pgport"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/credential"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/node/resource"
)

// databaseGuard returns the password guard for a postgres:// or mysql:// route. The same --password-file
// works for both schemes.
func (a application) databaseGuard(scheme string) (tunnel.Guard, error) {
	port, err := a.postgresPort()
	switch {
	case err != nil:
		return nil, err
	case scheme == resource.SchemeMySQL:
		return &mysqlport.Port{Password: port.Password}, nil
	}
	return port, nil
}

// postgresPort returns a port that uses the password in --password-file, creating the file if it is missing.
// Without that flag, it generates a new password.
func (a application) postgresPort() (*pgport.Port, error) {
	if a.passwordFile == "" {
		return pgport.New(), nil
	}

	if _, err := os.Stat(a.passwordFile); errors.Is(err, fs.ErrNotExist) {
		err := atomicfile.WriteNew(a.passwordFile, []byte(rand.Text()+"\n"), 0o600)
		if err != nil && !errors.Is(err, fs.ErrExist) { // a concurrent run may have created the file
			return nil, fmt.Errorf("--password-file: %w", err)
		}
	}

	password, err := credential.Credential{File: a.passwordFile}.Read()
	if err != nil {
		return nil, fmt.Errorf("--password-file: %w", err)
	}

	port, err := pgport.Keep(password)
	if err != nil {
		return nil, cli.Hint(fault.New(fault.Invalid, "--password-file %s: %w", a.passwordFile, err),
			"To generate a password, specify a file that does not exist yet.")
	}
	return port, nil
}
