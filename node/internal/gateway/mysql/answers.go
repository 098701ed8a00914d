package mysql

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/wire/mysqlwire"
	"github.com/iapmesh/iapmesh/node/internal/gateway/sqllog"
	"github.com/iapmesh/iapmesh/node/internal/recording"
)

// shape says where the answer to a command ends.
type shape int

const (
	noAnswer shape = iota
	onePacket
	rows        // up to an EOF
	results     // each is an OK, or columns and rows
	preparation // an OK, and the parameters and columns that it counts
)

// Flags in the status of an OK or EOF.
const (
	moreResults  = 0x08
	cursorExists = 0x40
)

const (
	askForFile = 0xfb // begins the answer to LOAD DATA LOCAL
	maxHead    = 2 * sqllog.MaxDetail
)

var (
	errFailed  = errors.New("the command has failed")
	errUnasked = errors.New("the database has sent a packet without a command")
)

// answers passes what the database sends to the user. It reads only the beginning of each packet.
type answers struct {
	in       *bufio.Reader
	out      *bufio.Writer
	calls    chan *call
	recorder *recording.Recorder
	withEOF  bool // one follows each list of columns

	head []byte // of the last packet
	size int    // of the last packet, or MaxPayload if it went on in others
	next byte   // the number of the next packet; 0 between two answers
	torn bool   // the user has got a part of a packet

	wasIdle bool // the connection has ended between two commands, and the server has not said why
}

func (a *answers) run() error {
	saidWhy := false // the last answer was a connection error, such as a packet that is too large
	for {
		if _, err := a.in.Peek(1); err != nil {
			a.wasIdle = len(a.calls) == 0 && !saidWhy
			return err
		}
		var c *call
		select {
		case c = <-a.calls:
		default:
			return a.lastWords()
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
		flushed := a.out.Flush() // also after an error, because the user then gets one more packet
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

// readInternal reads the answer to a command of the gateway. An error packet does not end the connection.
func (a *answers) readInternal(c *call) error {
	row, _, err := readRow(a.in, a.withEOF)
	if err != nil && !errors.As(err, new(*mysqlwire.Error)) {
		return err
	}

	*c.internal = internalAnswer{row, err}
	c.markDone()
	return nil
}

// lastWords passes on why the database ends an idle connection.
func (a *answers) lastWords() error {
	start, err := a.in.Peek(mysqlwire.HeaderSize + 1)
	if err != nil || start[mysqlwire.HeaderSize] != mysqlwire.Failure {
		return cmp.Or(err, errUnasked)
	}
	if err := a.pass(); !errors.Is(err, errFailed) {
		return err
	}
	return cmp.Or(a.out.Flush(), io.EOF)
}

// answer returns errFailed if it has ended with an error.
func (a *answers) answer(c *call) error {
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

func (a *answers) result(c *call) (status uint64, err error) {
	start, err := a.in.Peek(mysqlwire.HeaderSize + 1)
	if err != nil {
		return 0, err
	}
	if start[mysqlwire.HeaderSize] == askForFile { // it was not offered, and the file would pass for commands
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
	if a.withEOF && c.cursor && a.status()&cursorExists != 0 { // its rows are fetched later
		return a.status(), nil
	}
	return a.rows(c)
}

func (a *answers) columns(n uint64) error {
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

func (a *answers) rows(c *call) (status uint64, err error) {
	for ; ; c.Rows++ {
		if err := a.pass(); err != nil {
			return 0, err
		}
		// A row begins so only if its first value has 16 MiB.
		if a.size > 0 && a.head[0] == mysqlwire.EOF && a.size < mysqlwire.MaxPayload {
			return a.status(), nil
		}
	}
}

// status reads that of an EOF.
func (a *answers) status() uint64 {
	f := mysqlwire.Fields{Rest: a.head}
	f.Number(1)
	if a.withEOF {
		f.Number(2) // warnings
	} else {
		f.Count() // rows
		f.Count() // the last id
	}
	return f.Number(2)
}

func (a *answers) preparation(p *prepared) error {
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

// pass copies a packet, and those that continue it. It returns errFailed for an error of the database.
func (a *answers) pass() error {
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

func (a *answers) copy(size int) error {
	for size > 0 {
		part, err := a.in.Peek(min(size, max(a.in.Buffered(), 1)))
		if err == nil {
			_, err = a.out.Write(part)
		}
		if err != nil {
			return err
		}
		size -= len(part)
		_, _ = a.in.Discard(len(part)) // it is in the buffer
	}
	return nil
}
