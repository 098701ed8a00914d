package gateway

import (
	"crypto/tls"
	"errors"
	"io"
	"net"
)

// ErrNoTLS indicates that the server does not support TLS, although Stream.TLS requires it.
var ErrNoTLS = errors.New("it does not offer TLS; turn on ssl there, or set plaintext on the upstream")

// TLSRemedy is the advice to show when IsTLSFault returns true.
const TLSRemedy = "install a valid certificate on the database, or fix the upstream's ca, server_name and " +
	"client_certificate"

// IsTLSFault reports whether err means that either side rejected the TLS handshake.
func IsTLSFault(err error) bool {
	alert, _ := errors.AsType[*net.OpError](err)
	return errors.Is(err, ErrNoTLS) || errors.As(err, new(*tls.CertificateVerificationError)) ||
		alert != nil && alert.Op == "remote error"
}

// IsEnd reports whether err is nil or only means that the user or the server closed the connection.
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

// MarkDisconnect wraps a read or write error on the server's connection so that IsDisconnect recognizes it,
// unless this node closed the connection. It returns nil if err is nil.
func MarkDisconnect(err error) error {
	if err == nil || errors.Is(err, net.ErrClosed) || errors.Is(err, io.ErrClosedPipe) {
		return err
	}
	return disconnectError{err}
}

// IsDisconnect reports whether the server has closed or reset the connection. The gateway then forwards what
// the server has sent without adding its own error, because connection pools reconnect only after errors that
// they recognize.
func IsDisconnect(err error) bool {
	_, ok := errors.AsType[disconnectError](err)
	return ok
}
