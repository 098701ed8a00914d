package auditscenario_test

import (
	"bufio"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/iapmesh/iapmesh/audit/export"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// receivers are the destinations of the aggregator's exports.
type receivers struct {
	exports []export.Config
	file    string

	mu       sync.Mutex
	messages map[string][][]byte // by export: syslog messages, or the bodies of HTTP requests
}

func startReceivers(t *testing.T, mesh *nodetest.Mesh) *receivers {
	dir := t.TempDir()
	r := &receivers{file: filepath.Join(dir, "audit.jsonl"), messages: map[string][][]byte{}}
	trust := export.TLS{CAFile: filepath.Join(dir, "ca.pem")}
	must.Do(t, os.WriteFile(trust.CAFile, mesh.CertPEM(), 0o600))

	web := mesh.Serve(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		if body, err := io.ReadAll(req.Body); err == nil {
			r.keep(req.URL.Path[1:], body)
			io.WriteString(w, "{}")
		}
	}))
	syslog := serve(t, tls.NewListener(listen(), &tls.Config{Certificates: web.TLS.Certificates}), r.readSyslog)

	r.exports = []export.Config{
		{Name: "file", File: r.file},
		{Name: "syslog", Syslog: syslog, TLS: trust},
		{Name: "ocsf", OCSF: web.URL + "/ocsf", TLS: trust},
		{Name: "otlp", OTLP: web.URL + "/otlp", TLS: trust},
	}
	return r
}

// readSyslog reads messages that are framed by octet counting (RFC 5425).
func (r *receivers) readSyslog(conn net.Conn) {
	for in := bufio.NewReader(conn); ; {
		prefix, _ := in.ReadString(' ')
		length, err := strconv.Atoi(strings.TrimSpace(prefix))
		if err != nil {
			return
		}

		message := make([]byte, length)
		if _, err := io.ReadFull(in, message); err != nil {
			return
		}
		r.keep("syslog", message)
	}
}

func (r *receivers) keep(export string, message []byte) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.messages[export] = append(r.messages[export], message)
}

func (r *receivers) received(export string) [][]byte {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.messages[export])
}
