package proxy_test

import (
	"bufio"
	"crypto/tls"
	"errors"
	"io"
	"net/http"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestTruncatedHTTP10ResponseResetsItsConnection(t *testing.T) {
	t.Parallel()
	const size = 1 << 20
	proceed := make(chan struct{}, 1)
	mesh := newUploadMesh(t, 1<<30, 16<<10, func(w http.ResponseWriter, r *http.Request) {
		http.NewResponseController(w).Flush()
		<-proceed
		io.CopyN(w, &zeros{after: -1}, size)
		if r.URL.Path == "/truncated" {
			panic(http.ErrAbortHandler)
		}
	})
	defer close(proceed)

	for path, want := range map[string]error{"/complete": nil, "/truncated": syscall.ECONNRESET} {
		conn := must.Get(tls.Dial("tcp", mesh.address, &tls.Config{InsecureSkipVerify: true}))
		defer conn.Close()
		conn.SetDeadline(time.Now().Add(patience))

		io.WriteString(conn, "GET "+path+" HTTP/1.0\r\nHost: near.example.com\r\n\r\n")
		res := must.Get(http.ReadResponse(bufio.NewReader(conn), nil))
		proceed <- struct{}{}

		if n, err := io.Copy(io.Discard, res.Body); !errors.Is(err, want) || err == nil && n != size {
			t.Errorf("%s: read %d bytes with error %v, want error %v (and the whole body if that is nil)", path, n, err, want)
		}
	}
}
