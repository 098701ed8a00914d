package gateway

import (
	"crypto/tls"
	"errors"
	"io"
	"net"
)

// ErrNoTLS says that a server cannot begin what Stream.TLS asks for.
var ErrNoTLS = errors.New("it does not offer TLS; turn on ssl there, or set plaintext on the upstream")

// TLSRemedy is the advice for an error that IsTLSFault.
const TLSRemedy = "install a valid certificate on the database, or fix the upstream's ca, server_name and " +
	"client_certificate"

// IsTLSFault reports whether one side has refused the TLS of the other.
func IsTLSFault(err error) bool {
	alert, _ := errors.AsType[*net.OpError](err)
	return errors.Is(err, ErrNoTLS) || errors.As(err, new(*tls.CertificateVerificationError)) ||
		alert != nil && alert.Op == "remote error"
}

// IsEnd reports whether an error says only that the user or the server has closed the connection.
func IsEnd(err error) bool {
	return err == nil || errors.Is(err, io.EOF) || errors.Is(err, io.ErrClosedPipe) ||
		errors.Is(err, net.ErrClosed)
}

// disconnectError is a failed read or write on the connection to the server.
type disconnectError struct{ err error }

func (e disconnectError) Error() string {
	return "the server has closed the connection: " + e.err.Error()
}

func (e disconnectError) Unwrap() error { return e.err }

// MarkDisconnect marks an error of a read or write on the server's connection for IsDisconnect, unless this
// node has closed the connection. It returns nil for nil.
func MarkDisconnect(err error) error {
	if err == nil || errors.Is(err, net.ErrClosed) || errors.Is(err, io.ErrClosedPipe) {
		return err
	}
	return disconnectError{err}
}

// IsDisconnect reports whether the server has closed or reset the connection. The gateway then passes on what
// the server has sent, and adds no error of its own: connection pools only reconnect after errors they know.
func IsDisconnect(err error) bool {
	_, ok := errors.AsType[disconnectError](err)
	return ok
}
