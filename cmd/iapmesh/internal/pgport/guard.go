package pgport

import (
	"errors"
	"net"

	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
)

// Admit implements tunnel.Guard by calling Accept.
func (p *Port) Admit(c net.Conn) (tunnel.Guarded, error) {
	conn, err := p.Accept(c)
	switch {
	case errors.Is(err, ErrPassword):
		return nil, tunnel.ErrPassword
	case err != nil:
		return nil, err
	}
	return conn, nil
}

// Credentials implements tunnel.Guard.
func (p *Port) Credentials() string { return "Password: " + p.Password }

// Environment implements tunnel.Guard. It unsets the variables that would make libpq request features that
// the port does not support.
func (p *Port) Environment() tunnel.Environment {
	return tunnel.Environment{
		Set:   []string{"PGPASSWORD=" + p.Password, "PGSSLMODE=disable", "PGGSSENCMODE=disable"},
		Unset: []string{"PGSSLROOTCERT", "PGSSLNEGOTIATION", "PGSSLCERTMODE", "PGCHANNELBINDING", "PGREQUIREAUTH"},
	}
}

// At returns the environment that points libpq at an address, and unsets the variables that would override
// it. It is also used for ports without a Guard, because a tcp:// route may lead to PostgreSQL.
func At(host, port string) tunnel.Environment {
	return tunnel.Environment{
		Set:   []string{"PGHOST=" + host, "PGPORT=" + port},
		Unset: []string{"PGHOSTADDR", "PGSERVICE"},
	}
}
