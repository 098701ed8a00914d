package peerpool

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
)

const maxPingBytes = 16 << 10 // size limit for a ping response

// http1Conn is an HTTP/1.1 connection that can send pings between requests. It hides the ping responses from
// net/http, which always has a Read pending on an idle connection.
type http1Conn struct {
	net.Conn
	pool  *Pool
	pings chan func() // one callback per unanswered ping, called when its response arrives

	alive context.Context // canceled with the cause when the connection ends
	end   context.CancelCauseFunc

	watched chan struct{} // set only for a spare connection; closed when watch returns
	unread  []byte
}

func (p *Pool) newHTTP1Conn(conn net.Conn) *http1Conn {
	// At most two pings are outstanding: the initial ping of a spare connection, and the ping before a request.
	c := &http1Conn{Conn: conn, pool: p, pings: make(chan func(), 2)}
	c.alive, c.end = context.WithCancelCause(context.Background())
	return c
}

// ping sends a ping and arranges for answered to be called on the response. If the connection fails, c.alive
// is canceled. If it is silently dead, neither happens.
func (c *http1Conn) ping(r *http.Request, answered func()) {
	c.pings <- answered
	if err := r.Write(c.Conn); err != nil {
		c.end(fmt.Errorf("ping the proxy: %w", err))
	}
}

// watch reads from a spare connection until it closes or the response to its first real request starts.
func (c *http1Conn) watch() {
	defer close(c.watched)

	b := make([]byte, 256)
	n, _ := c.read(b) // the error is recorded in c.alive
	c.unread = append(b[:n], c.unread...)
}

func (c *http1Conn) Read(b []byte) (int, error) {
	if c.watched != nil {
		<-c.watched
	}
	return c.read(b)
}

func (c *http1Conn) read(b []byte) (int, error) {
	for {
		n, err := c.readRaw(b)
		isPing := n > 0 && len(c.pings) > 0
		if isPing {
			n, err = 0, c.readPing(b[:n])
		}

		if err != nil {
			c.end(err)
		}
		if err != nil || !isPing {
			return n, err
		}
	}
}

func (c *http1Conn) readRaw(b []byte) (int, error) {
	if len(c.unread) > 0 {
		n := copy(b, c.unread)
		c.unread = c.unread[n:]
		return n, nil
	}
	if c.alive.Err() != nil {
		return 0, context.Cause(c.alive)
	}

	n, err := c.Conn.Read(b)
	if n > 0 {
		c.pool.heard.Store(c.pool.age())
	}
	return n, err
}

// readPing consumes the response to the oldest ping, given its first bytes.
func (c *http1Conn) readPing(start []byte) error {
	received := bytes.NewBuffer(slices.Concat(start, c.unread))
	c.unread = nil
	reader := bufio.NewReaderSize(io.MultiReader(received, io.LimitReader(c.Conn, maxPingBytes)), 256)

	res, err := http.ReadResponse(reader, &http.Request{Method: http.MethodHead})
	if err != nil {
		return fmt.Errorf("ping the proxy: %w", err)
	}
	res.Body.Close()

	c.pool.clock.Store(clockOf(res))
	if res.Close { // a server processes no further request after this (RFC 9112, section 9.6)
		return errDiscarded
	}

	buffered, _ := reader.Peek(reader.Buffered())
	c.unread = slices.Concat(buffered, received.Bytes())
	answered := <-c.pings
	answered()
	return nil
}

func (c *http1Conn) Close() error {
	c.end(net.ErrClosed)
	return c.Conn.Close()
}

// CloseWrite shuts down the writing side of the connection.
func (c *http1Conn) CloseWrite() error {
	if half, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return errors.ErrUnsupported
}
