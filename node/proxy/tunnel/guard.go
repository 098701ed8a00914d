package tunnel

import (
	"errors"
	"net"
)

// Guard protects a local port of "iapmesh connect" from other users of the same computer, for one protocol. A
// route with a gateway needs a Guard, because the gateway does not ask the client for a password.
type Guard interface {
	// Admit authenticates a client before any of its data is sent to the mesh, either immediately or on the
	// first read from the result. On error, c is closed, and the client has been notified or has disconnected.
	Admit(c net.Conn) (Guarded, error)
	// Credentials returns a line that tells the user how to log in with a client. It contains a secret.
	Credentials() string
	// Environment returns the environment variables with which a client program logs in.
	Environment() Environment
}

// ErrPassword is returned by Guard.Admit if a client sends a wrong password.
var ErrPassword = errors.New("a program on this computer sent a wrong password")

// Guarded is a connection that a Guard has admitted.
type Guarded interface {
	Conn
	// Finish closes the connection after its tunnel has ended, and reports the error to the client if possible.
	Finish(error)
}

// ServerReset is the reason in a gateway's Close frame when its server has reset an idle connection. This is
// normal; for example, MariaDB does it after wait_timeout.
const ServerReset = "the server has reset the idle connection"

// Resetter is implemented by Guarded connections that can forward a ServerReset to their client.
type Resetter interface {
	// Reset makes Finish end the connection with a TCP reset.
	Reset()
}

// Environment describes changes to a client program's environment variables.
type Environment struct {
	Set   []string // variables to set, as NAME=value
	Unset []string // names of variables to remove
}
