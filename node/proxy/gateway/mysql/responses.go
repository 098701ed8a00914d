package mysql

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/sqllog"
	"github.com/iapmesh/iapmesh/node/proxy/recording"
)

// shape is the structure of a command's response, which determines where the response ends.
type shape int

const (
	noAnswer shape = iota
	onePacket
	rows        // rows terminated by an EOF
	results     // one or more results, each an OK or a result set
	preparation // an OK, followed by parameter and column definitions
)

// Flags in the status of an OK or EOF.
const (
	moreResults  = 0x08
	cursorExists = 0x40
)

const (
	askForFile = 0xfb // the first byte of the response to LOAD DATA LOCAL
	maxHead    = 2 * sqllog.MaxDetail
)

var (
	errFailed  = errors.New("the command has failed")
	errUnasked = errors.New("the database has sent a packet without a command")
)

// responses relays the database's responses to the user. It parses only the start of each packet.
type responses struct {
	in       *bufio.Reader
	out      *bufio.Writer
	calls    chan *call
	recorder *recording.Recorder
	withEOF  bool // an EOF packet follows each list of columns

	head []byte // the start of the last packet
	size int    // the size of the last packet, or MaxPayload if it was split
	next byte   // the sequence number of the next packet; 0 between responses
	torn bool   // the user has received a partial packet

	wasIdle bool // the server closed the connection between commands, without an error message
}

func (a *responses) run() error {
	saidWhy := false // the last response was a connection error, such as an oversized packet
	for {
		if _, err := a.in.Peek(1); err != nil {
			a.wasIdle = len(a.calls) == 0 && !saidWhy
			return err
		}

		var c *call
		select {
		case c = <-a.calls:
		default:
			return a.passFinalError()
		}

		if c.internal != nil {
			if err := a.readInternal(c); err != nil {
				return err
			}
			continue
		}

		a.next = c.next
		err := a.answer(c)
		if errors.Is(err, errFailed) {
			e := mysqlwire.ParseError(a.head)
			c.Code, c.errno = cmp.Or(sqllog.Clip(e.State, len("HY000")), "HY000"), strconv.Itoa(int(e.Number))
			c.Message, err = sqllog.Clip(e.Message, sqllog.MaxDetail), nil
		}

		saidWhy = strings.HasPrefix(c.Code, "08")
		// Flush even after an error, so that the final error packet for the user follows complete packets.
		flushed := a.out.Flush()
		a.torn = a.torn || flushed != nil
		if err != nil {
			return err
		}

		a.next = 0
		c.finish(a.recorder)
		c.markDone()
		if flushed != nil {
			return flushed
		}
	}
}

// readInternal reads the response to one of the gateway's own commands. An error packet does not end the
// connection.
func (a *responses) readInternal(c *call) error {
	row, _, err := readRow(a.in, a.withEOF)
	if err != nil && !errors.As(err, new(*mysqlwire.Error)) {
		return err
	}

	*c.internal = internalAnswer{row, err}
	c.markDone()
	return nil
}

// passFinalError relays the error packet that the database sends when it closes an idle connection.
func (a *responses) passFinalError() error {
	start, err := a.in.Peek(mysqlwire.HeaderSize + 1)
	if err != nil || start[mysqlwire.HeaderSize] != mysqlwire.Failure {
		return cmp.Or(err, errUnasked)
	}
	if err := a.pass(); !errors.Is(err, errFailed) {
		return err
	}
	return cmp.Or(a.out.Flush(), io.EOF)
}

// answer relays the response to a call. It returns errFailed if the response ends with an error packet.
func (a *responses) answer(c *call) error {
	switch c.answer {
	case rows:
		_, err := a.rows(c)
		return err
	case preparation:
		return a.preparation(c.prepares)
	case results:
		for status := uint64(moreResults); status&moreResults != 0; {
			var err error
			if status, err = a.result(c); err != nil {
				return err
			}
		}
		return nil
	default:
		return a.pass()
	}
}

func (a *responses) result(c *call) (status uint64, err error) {
	start, err := a.in.Peek(mysqlwire.HeaderSize + 1)
	if err != nil {
		return 0, err
	}
	// LOAD DATA LOCAL was not offered, and the file's content would be mistaken for commands.
	if start[mysqlwire.HeaderSize] == askForFile {
		return 0, fmt.Errorf("%w: the database asks for a file of the user", mysqlwire.ErrMalformed)
	}

	if err := a.pass(); err != nil {
		return 0, err
	}

	f := mysqlwire.Fields{Rest: a.head}
	columns := f.Count()
	if columns == mysqlwire.OK {
		c.Rows += int64(f.Count() & (1<<62 - 1))
		f.Count()
		return f.Number(2), nil
	}

	if err := a.columns(columns); err != nil {
		return 0, err
	}
	// The result is a cursor, whose rows are fetched later.
	if a.withEOF && c.cursor && a.status()&cursorExists != 0 {
		return a.status(), nil
	}
	return a.rows(c)
}

func (a *responses) columns(n uint64) error {
	if n > 0 && a.withEOF {
		n++
	}
	for range n {
		if err := a.pass(); err != nil {
			return err
		}
	}
	return nil
}

func (a *responses) rows(c *call) (status uint64, err error) {
	for ; ; c.Rows++ {
		if err := a.pass(); err != nil {
			return 0, err
		}
		// A row starts with the EOF byte only if its first value is at least 16 MiB.
		if a.size > 0 && a.head[0] == mysqlwire.EOF && a.size < mysqlwire.MaxPayload {
			return a.status(), nil
		}
	}
}

// status returns the status flags of the last packet, which must be an EOF.
func (a *responses) status() uint64 {
	f := mysqlwire.Fields{Rest: a.head}
	f.Number(1)
	if a.withEOF {
		f.Number(2) // warnings
	} else {
		f.Count() // rows
		f.Count() // last insert ID
	}
	return f.Number(2)
}

func (a *responses) preparation(p *prepared) error {
	if err := a.pass(); err != nil {
		return err
	}
	f := mysqlwire.Fields{Rest: a.head}
	f.Number(1)
	p.id = uint32(f.Number(4))
	columns := f.Number(2)
	p.parameters = int(f.Number(2))
	if err := a.columns(uint64(p.parameters)); err != nil {
		return err
	}
	return a.columns(columns)
}

// pass relays a packet and its continuation packets. It returns errFailed for an error packet.
func (a *responses) pass() error {
	for first, size := true, mysqlwire.MaxPayload; size == mysqlwire.MaxPayload; first = false {
		header, err := a.in.Peek(mysqlwire.HeaderSize)
		if err != nil {
			return err
		}
		var sequence byte
		size, sequence = mysqlwire.Header(header)
		if first {
			start, err := a.in.Peek(mysqlwire.HeaderSize + min(size, maxHead))
			if err != nil {
				return err
			}
			a.head, a.size = append(a.head[:0], start[mysqlwire.HeaderSize:]...), size
		}

		a.torn, a.next = true, sequence+1
		if err := a.copy(mysqlwire.HeaderSize + size); err != nil {
			return err
		}
	}

	a.torn = false
	if a.size > 0 && a.head[0] == mysqlwire.Failure {
		return errFailed
	}
	return nil
}

func (a *responses) copy(size int) error {
	for size > 0 {
		part, err := a.in.Peek(min(size, max(a.in.Buffered(), 1)))
		if err == nil {
			_, err = a.out.Write(part)
		}
		if err != nil {
			return err
		}
		size -= len(part)
		_, _ = a.in.Discard(len(part)) // cannot fail, because the bytes are buffered
	}
	return nil
}
