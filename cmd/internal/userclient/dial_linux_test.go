package userclient_test

import (
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cmd/internal/userclient"
	"github.com/iapmesh/iapmesh/testkit/dns"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestRequestSkipsAddressThatDropsPackets(t *testing.T) {
	userFiles(t, nil)
	proxy := httptest.NewTLSServer(http.NotFoundHandler())
	defer proxy.Close()
	_, port, _ := net.SplitHostPort(proxy.Listener.Addr().String())

	// A socket whose accept queue is full drops new connections, as a dead machine does.
	dead, err := net.Listen("tcp", "127.0.0.2:"+port)
	must.Do(t, err)
	defer dead.Close()
	raw, err := dead.(*net.TCPListener).SyscallConn()
	must.Do(t, err)
	must.Do(t, raw.Control(func(fd uintptr) { must.Do(t, syscall.Listen(int(fd), 0)) }))
	queued, err := net.Dial("tcp", dead.Addr().String())
	must.Do(t, err)
	defer queued.Close()

	// The unused addresses shorten the dead one's share of the timeout.
	names, err := dns.Listen(t.Context())
	must.Do(t, err)
	defer names.Close()
	go names.Run()
	names.Set("127.0.0.2", "127.0.0.1", "127.0.0.3", "127.0.0.4", "127.0.0.5", "127.0.0.6")
	system := net.DefaultResolver
	net.DefaultResolver = names.Resolver()
	defer func() { net.DefaultResolver = system }()

	_, err = userclient.Client{Timeout: 12 * time.Second}.Gateway(t.Context(),
		userclient.Application{Host: "db.example.net:" + port, Port: "5432"})
	if err == nil || !strings.Contains(err.Error(), "certificate") {
		t.Errorf("Gateway: got error %v, want an error about the second address's test certificate", err)
	}
}
