package pgport

import (
	"errors"
	"net"

	"github.com/iapmesh/iapmesh/internal/tunnel"
)

// Admit implements tunnel.Guard by Accept.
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

// Environment implements tunnel.Guard. It removes what would make libpq ask for what the port does not offer.
func (p *Port) Environment() tunnel.Environment {
	return tunnel.Environment{
		Set:   []string{"PGPASSWORD=" + p.Password, "PGSSLMODE=disable", "PGGSSENCMODE=disable"},
		Unset: []string{"PGSSLROOTCERT", "PGSSLNEGOTIATION", "PGSSLCERTMODE", "PGCHANNELBINDING", "PGREQUIREAUTH"},
	}
}

// At leads libpq to an address, and removes what would lead it elsewhere. It is for a port without a Guard,
// too: a tcp:// route may have PostgreSQL behind it.
func At(host, port string) tunnel.Environment {
	return tunnel.Environment{
		Set:   []string{"PGHOST=" + host, "PGPORT=" + port},
		Unset: []string{"PGHOSTADDR", "PGSERVICE"},
	}
}
