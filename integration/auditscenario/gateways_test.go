package auditscenario_test

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"errors"
	"io"
	"net"
	"net/http"
	"strings"

	"github.com/coder/websocket"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"
	"golang.org/x/crypto/ssh"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// connection is a tunnel to an SSH server or a database.
type connection struct {
	net.Conn
	client    *client
	route, id string
}

// connects opens a tunnel as "iapmesh connect" does, and calls use with it. It adds three expected entries:
// the decision on the tunnel, the decision on the account (given by login), and the outcome.
func (c *client) connects(route, server, login string, use func(*connection) error) *connection {
	c.s.t.Helper()
	_, port, _ := net.SplitHostPort(server)
	conn := &connection{client: c, route: route}

	c.s.attempt("use "+route, func() error {
		ws, resp, err := websocket.Dial(c.s.t.Context(), c.at.URL(nodetest.EchoHost, resource.TunnelPrefix+port),
			&websocket.DialOptions{HTTPClient: c.browser.Client,
				HTTPHeader: http.Header{tunnel.HeaderGateways: {"ssh, postgres"}}})
		if err != nil {
			return err
		}

		near, far := tunnel.Pipe()
		closed := make(chan error)
		go func() { closed <- (&tunnel.Tunnel{WebSocket: ws, Conn: far}).Run() }()

		conn.Conn, conn.id = near, resp.Header.Get("X-Request-Id")
		err = use(conn)
		near.Close()
		<-closed
		return err
	})

	conn.expect(entry{kind: audit.KindDecision, decision: audit.Allow})
	conn.expect(entry{kind: audit.KindDecision, decision: login})
	conn.expect(entry{kind: audit.KindOutcome})
	return conn
}

func (c *connection) expect(e entry) {
	e.request, e.route = c.id, c.route
	c.client.s.add(c.client.entry(e))
}

func (c *connection) expectEvents(names ...string) {
	for _, name := range names {
		c.expect(entry{kind: kindEvent, action: name})
	}
}

// runsCommands runs a command and a shell over SSH, and attempts a forbidden port forwarding and a
// forbidden account. It returns the ID of the session recording.
func (c *client) runsCommands() string {
	const command = "systemctl restart shop"
	login := func(conn *connection, account string) (*ssh.Client, error) {
		client, channels, requests, err := ssh.NewClientConn(conn, nodetest.EchoHost,
			&ssh.ClientConfig{User: account, HostKeyCallback: ssh.InsecureIgnoreHostKey()})
		if err != nil {
			return nil, err
		}
		return ssh.NewClient(client, channels, requests), nil
	}

	conn := c.connects("build", c.s.ssh, audit.Allow, func(conn *connection) error {
		client, err := login(conn, "deploy")
		if err != nil {
			return err
		}
		defer client.Close()

		if _, err := client.Listen("tcp", "127.0.0.1:0"); err == nil {
			return errors.New("the route allows port forwarding")
		}
		return errors.Join(runCommand(client, command), runShell(client))
	})
	conn.expect(entry{kind: kindEvent, action: "command", text: command})
	conn.expect(entry{kind: kindEvent, action: "output", quantity: oneOrMore})
	conn.expectEvents("refused", "input", "cut", "exit", "resize", "shell", "exit", "end")

	c.connects("build", c.s.ssh, audit.Deny, func(conn *connection) error {
		if client, err := login(conn, "root"); err == nil && runCommand(client, "id") == nil {
			return errors.New("the route allows the account root")
		}
		return nil
	})
	return conn.id
}

func runCommand(client *ssh.Client, command string) error {
	session, err := client.NewSession()
	if err != nil {
		return err
	}
	defer session.Close()

	session.Stdin = strings.NewReader("yes\n")
	return session.Run(command)
}

func runShell(client *ssh.Client) error {
	session, err := client.NewSession()
	if err != nil {
		return err
	}
	defer session.Close()

	if err := errors.Join(session.RequestPty("xterm", 24, 80, nil), session.Shell()); err != nil {
		return err
	}
	return session.Wait()
}

// startSSHServer returns the host key of a server that accepts any certificate.
func (s *scenario) startSSHServer() string {
	hostKey := must.Get(ssh.NewSignerFromKey(ed25519.NewKeyFromSeed(derive.Random(ed25519.SeedSize))))
	config := &ssh.ServerConfig{
		PublicKeyCallback: func(ssh.ConnMetadata, ssh.PublicKey) (*ssh.Permissions, error) { return nil, nil },
	}
	config.AddHostKey(hostKey)

	s.ssh = serve(s.t, listen(), func(conn net.Conn) {
		_, channels, requests, err := ssh.NewServerConn(conn, config)
		if err != nil {
			return
		}
		go ssh.DiscardRequests(requests)
		for channel := range channels {
			serveSSHSession(channel)
		}
	})
	return strings.TrimSpace(string(ssh.MarshalAuthorizedKey(hostKey.PublicKey())))
}

// serveSSHSession discards the session's input. For a command, it prints more output than a proxy records.
func serveSSHSession(offered ssh.NewChannel) {
	channel, requests, err := offered.Accept()
	if err != nil {
		return
	}
	defer channel.Close()

	for r := range requests {
		r.Reply(true, nil)
		if r.Type != "exec" && r.Type != "shell" {
			continue
		}

		io.Copy(io.Discard, channel)
		if r.Type == "exec" {
			channel.Write(bytes.Repeat([]byte("."), 65<<10))
		}
		channel.SendRequest("exit-status", false, make([]byte, 4))
		return
	}
}

// runsStatements runs a plain, a masked, a long and a prepared statement.
func (c *client) runsStatements() {
	const (
		plain    = "DROP TABLE invoices"
		masked   = "ALTER USER ana PASSWORD 'hunter2'; SELECT 'secret'"
		prepared = "SELECT total FROM orders WHERE id = $1"
	)
	long := "SELECT " + strings.Repeat("1, ", 3000) + "1"

	conn := c.connects("orders", c.s.sql, audit.Allow, func(conn *connection) error {
		ctx := c.s.t.Context()
		db, err := conn.logInToDatabase(ctx)
		if err != nil {
			return err
		}
		defer db.Close(ctx)

		for _, sql := range []string{plain, masked, long} {
			err = errors.Join(err, db.Exec(ctx, sql).Close())
		}
		_, prepareErr := db.Prepare(ctx, "total", prepared, nil)
		result := db.ExecPrepared(ctx, "total", [][]byte{[]byte("7")}, nil, nil).Read()
		return errors.Join(err, prepareErr, result.Err)
	})

	conn.expectEvents("connect", "logged_in", "full_text", "more", "parameters", "end")
	conn.expect(entry{kind: kindEvent, action: "prepare", text: prepared})
	for _, sql := range []string{plain, masked, long, prepared} {
		conn.expect(entry{kind: kindEvent, action: "statement", text: sql})
		conn.expect(entry{kind: kindEvent, action: "result", text: sql})
	}
}

// isDisconnected has an owner end the client's connection to the database.
func (c *client) isDisconnected() {
	conn := c.connects("orders", c.s.sql, audit.Allow, func(conn *connection) error {
		if _, err := conn.logInToDatabase(c.s.t.Context()); err != nil {
			return err
		}

		go io.Copy(io.Discard, conn.Conn)
		c.s.owner.does(entry{kind: audit.KindAdmin, action: "connection.end", request: conn.id, target: c.person,
			route: "orders"}, direct(func(ctx context.Context, api grpc.ClientConnInterface) error {
			_, err := iapmeshv1.NewConnectionServiceClient(api).EndConnection(ctx,
				&iapmeshv1.EndConnectionRequest{Id: conn.id, Reason: "it blocks the release"})
			return err
		}))
		return nil
	})
	conn.expectEvents("connect", "logged_in", "end")
}

func (c *connection) logInToDatabase(ctx context.Context) (*pgconn.PgConn, error) {
	config := must.Get(pgconn.ParseConfig("host=127.0.0.1 user=reader dbname=orders sslmode=disable"))
	config.DialFunc = func(context.Context, string, string) (net.Conn, error) { return c.Conn, nil }
	return pgconn.ConnectConfig(ctx, config)
}

// startDatabase starts a PostgreSQL server that accepts any password, and for which every statement succeeds.
func (s *scenario) startDatabase() {
	s.sql = serve(s.t, listen(), func(conn net.Conn) {
		backend := pgproto3.NewBackend(conn, conn)
		if _, err := backend.ReceiveStartupMessage(); err != nil {
			return
		}

		answers := []pgproto3.BackendMessage{&pgproto3.AuthenticationCleartextPassword{}}
		for {
			for _, answer := range answers {
				backend.Send(answer)
			}
			backend.Flush()

			request, err := backend.Receive()
			if err != nil {
				return
			}
			answers = databaseAnswers(request)
		}
	})
}

func databaseAnswers(request pgproto3.FrontendMessage) []pgproto3.BackendMessage {
	type answers = []pgproto3.BackendMessage
	ready, done := &pgproto3.ReadyForQuery{TxStatus: 'I'}, &pgproto3.CommandComplete{CommandTag: []byte("OK")}

	switch request.(type) {
	case *pgproto3.PasswordMessage:
		key := &pgproto3.BackendKeyData{ProcessID: 1, SecretKey: derive.Random(4)}
		return answers{&pgproto3.AuthenticationOk{}, key, ready}
	case *pgproto3.Query:
		return answers{done, ready}
	case *pgproto3.Parse:
		return answers{&pgproto3.ParseComplete{}}
	case *pgproto3.Bind:
		return answers{&pgproto3.BindComplete{}}
	case *pgproto3.Describe:
		return answers{&pgproto3.NoData{}}
	case *pgproto3.Execute:
		return answers{done}
	case *pgproto3.Sync:
		return answers{ready}
	}
	return nil
}
