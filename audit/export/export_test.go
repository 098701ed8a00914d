package export_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"encoding/pem"
	"errors"
	"io"
	"net"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/audit/export"
	"github.com/iapmesh/iapmesh/internal/fault"
)

func entry(seq uint64) collect.Entry {
	return collect.Entry{ID: audit.ID{Node: "px-1", Run: "01988f0e5a3c9d21", Seq: seq}, Record: audit.Record{
		Kind: audit.KindDecision, Time: time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC), Path: "/a\nb"}}
}

const line0 = `{"id":"px-1/01988f0e5a3c9d21/0","record":{"kind":"decision","time":"2026-03-01T12:00:00Z",` +
	`"path":"/a\nb"}}` + "\n"

func TestFileExportAppendsAcrossRotationAndTruncation(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "audit.jsonl")
	send := export.New(export.Config{File: path}, io.Discard, nil)
	write := func(seqs ...uint64) {
		t.Helper()
		var entries []collect.Entry
		for _, seq := range seqs {
			entries = append(entries, entry(seq))
		}
		if err := send(t.Context(), entries); err != nil {
			t.Fatal(err)
		}
	}

	line := func(seq string) string { return strings.Replace(line0, "/0\"", "/"+seq+"\"", 1) }
	expect := func(path, want string) {
		t.Helper()
		if got, err := os.ReadFile(path); err != nil || string(got) != want {
			t.Errorf("file %s contains %q (error %v), want %q", filepath.Base(path), got, err, want)
		}
	}

	write(0, 1)
	write(2)
	expect(path, line("0")+line("1")+line("2"))
	if info, err := os.Stat(path); err != nil || info.Mode() != 0o600 {
		t.Errorf("file mode = %v, error %v; want 0600", info.Mode(), err)
	}

	if err := os.Rename(path, path+".1"); err != nil {
		t.Fatal(err)
	}
	write(3)
	expect(path, line("3"))
	expect(path+".1", line("0")+line("1")+line("2"))

	if err := os.Truncate(path, 20); err != nil { // simulates a power cut in the middle of a line
		t.Fatal(err)
	}
	write(3)
	expect(path, line("3")[:20]+"\n"+line("3"))
}

func TestFileExportFailsForUnwritablePath(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	pipe := filepath.Join(dir, "pipe")
	if err := unix.Mkfifo(pipe, 0o600); err != nil {
		t.Fatal(err)
	}

	for name, path := range map[string]string{
		"no directory": filepath.Join(dir, "none", "audit.jsonl"), "a directory": dir, "a pipe": pipe,
	} {
		if err := export.New(export.Config{File: path}, io.Discard, nil)(t.Context(),
			[]collect.Entry{entry(0)}); err == nil || !strings.Contains(err.Error(), path) {
			t.Errorf("%s: got error %v, want one that names the path", name, err)
		}
	}
}

func TestStdoutExportWritesJSONLinesAndHonorsCancellation(t *testing.T) {
	t.Parallel()
	var out bytes.Buffer
	if err := export.New(export.Config{Stdout: true}, &out, nil)(t.Context(), []collect.Entry{entry(0)}); err != nil ||
		out.String() != line0 || !json.Valid(out.Bytes()) {
		t.Errorf("output = %q, error %v; want %q", out.String(), err, line0)
	}

	ctx, cancel := context.WithCancel(t.Context())
	r, w := io.Pipe() // the pipe has no reader, so writes block
	defer r.Close()
	cancel()
	if err := export.New(export.Config{Stdout: true}, w, nil)(ctx, []collect.Entry{entry(0)}); !errors.Is(err,
		context.Canceled) {
		t.Errorf("export to a blocked pipe with a canceled context: got error %v, want context.Canceled", err)
	}
}

// Writing to a closed pipe must return an error. By default, it would kill the process if the pipe is
// standard output.
func TestStdoutExportSurvivesBrokenPipe(t *testing.T) {
	const child = "IAPMESH_TEST_EXPORTS_TO_STDOUT"
	if os.Getenv(child) != "" {
		err := export.New(export.Config{Stdout: true}, os.Stdout, nil)(t.Context(), []collect.Entry{entry(0)})
		if !errors.Is(err, unix.EPIPE) {
			os.Exit(1)
		}
		os.Exit(0)
	}

	t.Parallel()
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer w.Close()
	r.Close()

	process := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
	process.Env, process.Stdout = append(os.Environ(), child+"=1"), w
	if err := process.Run(); err != nil {
		t.Errorf("the child process failed, want it to get EPIPE and exit with 0: %v", err)
	}
}

// tlsServer listens with a certificate for 127.0.0.1, and writes that certificate to caFile.
func tlsServer(t *testing.T, clients tls.ClientAuthType) (l net.Listener, caFile string) {
	t.Helper()
	https := httptest.NewTLSServer(nil) // started only for its certificate
	defer https.Close()
	config := &tls.Config{Certificates: https.TLS.Certificates, ClientAuth: clients}

	l, err := tls.Listen("tcp", "127.0.0.1:0", config)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })

	caFile = filepath.Join(t.TempDir(), "ca.pem")
	if err := os.WriteFile(caFile, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE",
		Bytes: https.Certificate().Raw}), 0o600); err != nil {
		t.Fatal(err)
	}
	return l, caFile
}

func TestSyslogExportFormatsAndFramesMessages(t *testing.T) {
	t.Parallel()
	l, caFile := tlsServer(t, tls.NoClientCert)
	received := make(chan string, 1)
	go func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			text, _ := io.ReadAll(conn) // reads until the sender's close_notify
			conn.Close()
			received <- string(text)
		}
	}()

	denied, strange := entry(1), entry(2)
	denied.Record.Decision = audit.Deny
	strange.Record.Kind = "x] <1>1 "
	send := export.New(export.Config{Syslog: l.Addr().String(),
		TLS: export.TLS{CAFile: caFile}}, nil, nil)
	if err := send(t.Context(), []collect.Entry{entry(0), denied, strange}); err != nil {
		t.Fatal(err)
	}

	var messages []string
	for rest := <-received; rest != ""; {
		length, after, _ := strings.Cut(rest, " ")
		n, err := strconv.Atoi(length)
		if err != nil || n > len(after) {
			t.Fatalf("the message %q has no valid length prefix", rest)
		}
		messages, rest = append(messages, after[:n]), after[n:]
	}

	const head = "1 2026-03-01T12:00:00.000000Z px-1 iapmesh 01988f0e5a3c9d21 "
	if want := "<110>" + head + "decision - " + strings.TrimSpace(line0); messages[0] != want {
		t.Errorf("first message = %q, want %q", messages[0], want)
	}
	for i, want := range []string{"<110>" + head + "decision - {", "<108>" + head + "decision - {",
		"<110>" + head + "- - {"} {
		if !strings.HasPrefix(messages[i], want) {
			t.Errorf("message %d = %q, want the prefix %q", i, messages[i], want)
		}
	}
}

func TestSyslogExportReportsReceiverFailures(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		clients tls.ClientAuthType
		noCA    bool
		serve   func(net.Conn)
		want    string
	}{
		"it is unknown":              {noCA: true, want: "certificate"},
		"it wants a certificate":     {clients: tls.RequireAnyClientCert},
		"it ends before it has read": {serve: func(c net.Conn) { _, _ = c.Read(make([]byte, 1)) }},
		"it never answers":           {serve: func(c net.Conn) { <-t.Context().Done() }, want: "canceled"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			l, caFile := tlsServer(t, tc.clients)
			if tc.noCA {
				caFile = ""
			}

			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			go func() {
				conn, err := l.Accept()
				if err != nil {
					return
				}
				defer conn.Close()
				if conn.(*tls.Conn).HandshakeContext(ctx) == nil && tc.serve != nil {
					if tc.want == "canceled" {
						cancel()
					}
					tc.serve(conn)
				}
			}()

			many := make([]collect.Entry, 20_000) // more than the connection's buffers can hold
			for i := range many {
				many[i] = entry(uint64(i))
			}

			err := export.New(export.Config{Syslog: l.Addr().String(),
				TLS: export.TLS{CAFile: caFile}}, nil, nil)(ctx, many)
			if !fault.Is(err, fault.Unavailable) || !strings.Contains(err.Error(), l.Addr().String()) ||
				!strings.Contains(err.Error(), tc.want) {
				t.Errorf("send: got error %v, want Unavailable with the receiver's address and %q", err, tc.want)
			}
		})
	}
}
