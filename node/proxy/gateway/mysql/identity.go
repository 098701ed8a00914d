package mysql

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
)

// KILL identifies a connection by an ID that is unique only within one run of one server. Behind a load
// balancer, the next connection may reach a server where the same ID belongs to another user. So the gateway
// records the identity of each connection at login, and verifies it before it sends KILL.
//
// Clients keep the real connection ID, so it matches CONNECTION_ID().

// identityQuery returns information that identifies the server and the connection with a given ID. Any
// account may run it. Only MySQL has server_uuid, and MariaDB skips the versioned comment that reads it.
const identityQuery = "SELECT CONNECTION_ID(), " +
	"HEX(CONCAT_WS(' ', @@hostname, @@port, @@server_id, @@datadir /*!50700 , @@server_uuid */)), " +
	"(SELECT CONCAT(command, ':', host) FROM information_schema.processlist WHERE id = %d) LIMIT 1"

// checkQuery works for every account that can run statements at all.
const checkQuery = "SELECT 1"

// identity uniquely identifies a connection across all servers.
type identity struct {
	ID     uint32
	Server string // a digest of the server's variables, or just the dialed address if Port is empty
	// Port is the client's TCP port as the server sees it. The host is omitted, because it changes while a
	// routine runs as its definer. Port is empty if the server does not report it, in which case the connection
	// cannot be identified.
	Port string
}

// queryFunc runs one of the gateway's own statements on a connection, and returns the first row, if any. If
// the server refuses the statement, the error is a *mysqlwire.Error.
type queryFunc func(sql string) ([]string, error)

// processInfo is what a server reports about a connection ID.
type processInfo struct {
	identity
	askedBy string // the ID of the connection that ran the query
	idle    bool
}

func lookUp(query queryFunc, id uint32) (processInfo, error) {
	row, err := query(fmt.Sprintf(identityQuery, id))
	if err != nil || len(row) != 3 {
		return processInfo{}, err
	}

	digest := sha256.Sum256([]byte(row[1]))
	port := row[2][strings.LastIndexByte(row[2], ':')+1:]
	return processInfo{identity{id, hex.EncodeToString(digest[:16]), port}, row[0],
		strings.HasPrefix(row[2], "Sleep:")}, nil
}

// identify determines the connection's identity by running its first statement. It fails if the account
// cannot run any statements, as in the sandbox mode for an expired password, where a user could only set a
// new password.
func (s *server) identify() (identity, error) {
	id := s.greeting.Connection
	seen, err := lookUp(s.query, id)

	// Other servers that speak the protocol may refuse the query. MySQL 8.0.35 and later leave a deprecation
	// warning, which the user must not see in their session. Running another statement clears it.
	refused := errors.As(err, new(*mysqlwire.Error))
	if refused || err == nil && s.warned {
		_, next := s.query(checkQuery)
		hasClosed := refused && next != nil && !errors.As(next, new(*mysqlwire.Error))
		// If the server closed the connection, keep the first error, which gives the reason, such as a failed
		// init_connect.
		if !hasClosed {
			err = next
		}
	}

	// An SQL proxy assigns its own connection IDs, so fall back to the dialed address.
	if seen.Port == "" || seen.askedBy != strconv.FormatUint(uint64(id), 10) {
		return identity{ID: id, Server: s.conn.RemoteAddr().String()}, err
	}
	return seen.identity, err
}

var (
	errOtherServer = errors.New("the connection is on another server")
	errGone        = errors.New("the connection has ended, or runs a routine of another account")
)

// confirm checks that a KILL sent through query would reach this connection. If not, it returns
// errOtherServer, errGone or the query's error.
//
// A server ignores KILL QUERY while it is still reading a statement, so if large is set, confirm waits for
// the statement to start.
func (i identity) confirm(ctx context.Context, query queryFunc, large bool) error {
	const pollEvery, readWithin = 20 * time.Millisecond, 2 * time.Second
	for began := time.Now(); ; {
		seen, err := lookUp(query, i.ID)
		switch {
		case err != nil:
			return err
		case seen.Server != i.Server:
			return errOtherServer
		case seen.Port != i.Port:
			return errGone
		case !large || !seen.idle || time.Since(began) >= readWithin:
			return nil
		}

		if err := wait.Sleep(ctx, pollEvery); err != nil {
			return err
		}
	}
}

// query is a queryFunc for a connection that is not yet relaying the user's commands.
func (s *server) query(sql string) ([]string, error) {
	if _, err := s.conn.Write(mysqlwire.Packet(0, queryCommand(sql))); err != nil {
		return nil, err
	}

	row, warned, err := readRow(s.conn, s.withEOF())
	s.warned = warned
	return row, err
}

func queryCommand(sql string) []byte { return append([]byte{comQuery}, sql...) }

// readRow reads a complete response with at most one short row, and reports whether the result has warnings.
// NULL is returned as an empty string.
func readRow(from io.Reader, withEOF bool) (row []string, warned bool, err error) {
	const mostColumns, null = 8, 0xfb
	x := mysqlwire.Exchange{ReadWriter: readOnly{Reader: from}, Next: 1}
	receive := func() ([]byte, error) {
		payload, err := x.Receive()
		switch {
		case err != nil:
			return nil, err
		case len(payload) == 0:
			return nil, mysqlwire.ErrMalformed
		case payload[0] == mysqlwire.Failure:
			return nil, mysqlwire.ParseError(payload)
		}
		return payload, nil
	}

	head, err := receive()
	if err != nil || head[0] == mysqlwire.OK {
		return nil, false, err
	}
	columns := int(head[0])
	if columns > mostColumns {
		return nil, false, mysqlwire.ErrMalformed
	}

	definitions := columns
	if withEOF {
		definitions++
	}
	for range definitions {
		if _, err := receive(); err != nil {
			return nil, false, err
		}
	}

	for {
		payload, err := receive()
		if err != nil {
			return nil, false, err
		}

		f := mysqlwire.Fields{Rest: payload}
		if payload[0] == mysqlwire.EOF {
			f.Number(1)
			if !withEOF { // it is an OK packet
				f.Count()   // rows
				f.Count()   // last insert ID
				f.Number(2) // status
			}
			return row, f.Number(2) > 0, nil
		}

		for range columns {
			if len(f.Rest) > 0 && f.Rest[0] == null {
				f.Rest[0] = 0
			}
			row = append(row, string(f.Counted()))
		}
		if f.Short || len(row) > columns {
			return nil, false, mysqlwire.ErrMalformed
		}
	}
}

// readOnly adapts a Reader for an Exchange that never writes.
type readOnly struct {
	io.Reader
	io.Writer
}
