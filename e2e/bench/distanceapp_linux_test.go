package bench_test

import (
	"bytes"
	"crypto/rand"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"strconv"
	"sync/atomic"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	appAddress, stalledAddress = "127.0.0.1:8080", "127.0.0.1:8081"
	echoPort                   = 7000

	// patternSize is prime, so a lost or repeated buffer always shifts the pattern.
	patternSize = 262_147
)

// pattern is an endless repetition of random bytes. Read produces it, and Write verifies it, at a much lower
// cost than a hash.
type pattern struct {
	block    []byte
	position int64
	count    *atomic.Int64 // if not nil, counts the bytes
}

func (p *pattern) next(limit int) []byte {
	b := p.block[p.position%patternSize:]
	b = b[:min(limit, len(b))]
	p.position += int64(len(b))
	if p.count != nil {
		p.count.Add(int64(len(b)))
	}
	return b
}

func (p *pattern) Read(b []byte) (int, error) { return copy(b, p.next(len(b))), nil }

func (p *pattern) Write(b []byte) (n int, err error) {
	for n < len(b) {
		want := p.next(len(b) - n)
		if !bytes.HasPrefix(b[n:], want) {
			return n, fmt.Errorf("corrupt data before position %d", p.position)
		}
		n += len(want)
	}
	return n, nil
}

// distanceApp is the application at the end of every path.
type distanceApp struct {
	block    []byte
	uploaded atomic.Int64 // total bytes received by /upload
	stalled  atomic.Int64 // requests that the stalled application has received
}

func (a *distanceApp) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	switch r.URL.Path {
	case "/download":
		from, _ := strconv.ParseInt(r.FormValue("from"), 10, 64)
		size, _ := strconv.ParseInt(r.FormValue("size"), 10, 64)
		w.Header().Set("Content-Length", r.FormValue("size"))
		w.Header().Set("Content-Type", "application/octet-stream")
		for p := (pattern{block: a.block, position: from}); p.position < from+size; {
			if _, err := w.Write(p.next(int(min(from+size-p.position, patternSize)))); err != nil {
				return
			}
		}

	case "/upload":
		n, err := io.Copy(&pattern{block: a.block, count: &a.uploaded}, r.Body)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		fmt.Fprint(w, n)

	case "/grpc/Echo":
		message, _ := io.ReadAll(r.Body)
		w.Header().Set("Content-Type", "application/grpc")
		w.Write(message)
		http.NewResponseController(w).Flush()
		w.Header().Set(http.TrailerPrefix+"Grpc-Status", "0")

	case "/stalled/Send":
		a.stalled.Add(1)
		<-r.Context().Done()

	case "/websocket":
		if ws, err := websocket.Accept(w, r, nil); err == nil {
			echoAll(websocket.NetConn(r.Context(), ws, websocket.MessageBinary))
		}
	}
}

func echoAll(c net.Conn) {
	defer c.Close()
	io.Copy(c, c)
}

// chromeWindows returns the HTTP/2 flow control windows of Chrome, which exceed the kernel's send buffer.
func chromeWindows() *http.HTTP2Config {
	return &http.HTTP2Config{MaxReceiveBufferPerConnection: 15 << 20, MaxReceiveBufferPerStream: 6 << 20}
}

func (l *distanceLab) serveApplications() {
	l.app = &distanceApp{block: make([]byte, patternSize)}
	rand.Read(l.app.block)

	server := func(windows *http.HTTP2Config) *http.Server {
		s := &http.Server{Handler: l.app, HTTP2: windows, Protocols: new(http.Protocols), ErrorLog: log.New(io.Discard, "", 0)}
		s.Protocols.SetHTTP1(true)
		s.Protocols.SetHTTP2(true)
		s.Protocols.SetUnencryptedHTTP2(true)
		l.T.Cleanup(func() { s.Close() })
		return s
	}
	go server(chromeWindows()).ServeTLS(l.listen("far", 8443), l.cert, l.key)

	for _, host := range []string{"far", "site"} {
		go server(chromeWindows()).Serve(l.listen(host, 8080))
		go server(&http.HTTP2Config{MaxReceiveBufferPerStream: 64 << 10}).Serve(l.listen(host, 8081)) // gRPC's initial window

		echo := l.listen(host, echoPort)
		go func() {
			for c, err := echo.Accept(); err == nil; c, err = echo.Accept() {
				go echoAll(c)
			}
		}()
	}
}

func (l *distanceLab) listen(host string, port int) net.Listener {
	listener := must.Get(l.network.Host(host).Listen(port))
	l.T.Cleanup(func() { listener.Close() })
	return listener
}
