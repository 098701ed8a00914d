package export

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// sendTimeout is how long a receiver has to accept one batch.
const sendTimeout = 30 * time.Second

// appendSyslog appends a record as an RFC 5424 message with a length prefix (RFC 5425). HOSTNAME is the node
// that wrote the record, and PROCID is the node's run:
//
//	243 <110>1 2026-03-01T12:00:00.000000Z px-1-x7k2 iapmesh 01988f0e5a3c9d21 decision - {"id":…,"record":…}
func appendSyslog(b []byte, e collect.Entry) []byte {
	const logAudit, warning, informational = 13, 4, 6
	level := informational
	if severityOf(e.Record.Kind, factsOf(&e.Record).Result) > severityInformational {
		level = warning
	}
	kind := string(e.Record.Kind)
	if kind == "" || len(kind) > 32 || strings.Trim(kind, "abcdefghijklmnopqrstuvwxyz_") != "" {
		kind = "-" // an invalid kind, from a newer or malicious node
	}
	m := strconv.AppendInt([]byte{'<'}, int64(logAudit*8+level), 10)
	m = append(m, ">1 "...)
	m = e.Record.Time.UTC().AppendFormat(m, "2006-01-02T15:04:05.000000Z")
	m = append(m, " "+e.ID.Node+" iapmesh "+e.ID.Run+" "+kind+" - "...)
	m = appendLine(m, e)
	m = m[:len(m)-1] // drop the newline; the length prefix delimits the message
	return append(append(strconv.AppendInt(b, int64(len(m)), 10), ' '), m...)
}

// toSyslog returns a Sender that uses a new connection for each batch. Syslog has no acknowledgments, so the
// Sender half-closes the connection and waits for the receiver to close it too. A clean close means that the
// receiver has read everything, because unread data would cause a TCP reset.
func toSyslog(address string, files TLS) Sender {
	return func(ctx context.Context, entries []collect.Entry) error {
		config, err := files.Config()
		if err != nil {
			return err
		}

		ctx, cancel := context.WithTimeout(ctx, sendTimeout)
		defer cancel()
		conn, err := (&tls.Dialer{Config: config}).DialContext(ctx, "tcp", address)
		if err != nil {
			return fault.New(fault.Unavailable, "connect to %s: %w", address, err)
		}
		defer conn.Close()
		defer context.AfterFunc(ctx, func() { _ = conn.Close() })()

		session := conn.(*tls.Conn)
		below := session.NetConn().(*net.TCPConn)
		var messages []byte
		for _, e := range entries {
			messages = appendSyslog(messages, e)
		}
		if _, err = session.Write(messages); err == nil {
			err = errors.Join(session.CloseWrite(), below.CloseWrite())
		}

		for _, layer := range []io.Reader{session, below} {
			if err == nil {
				_, err = io.Copy(io.Discard, layer)
			}
		}

		if ctx.Err() != nil { // the timeout or cancellation closed the connection
			err = ctx.Err()
		}
		if err != nil {
			return fault.New(fault.Unavailable, "send to %s: %w", address, err)
		}
		return nil
	}
}
