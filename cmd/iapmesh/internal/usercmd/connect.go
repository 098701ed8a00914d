package usercmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/time/rate"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/internal/userclient"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/internal/wire/scheme"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/node/resource"
)

// NewConnectCommand returns the command "iapmesh connect".
func NewConnectCommand(c *cli.Context) *cobra.Command {
	var listen, passwordFile string
	var service serviceFlags
	cmd := &cobra.Command{
		Use: "connect HOST[:PORT] [-- PROGRAM [ARGUMENTS]]", DisableFlagsInUseLine: true,
		Short: "Connect to a database, SSH server or other TCP application",
		Long: `Open a tunnel to a database, SSH server or other TCP application. You can omit the port if you
may use only one at HOST. Sign in with "iapmesh login" once. From then on, the command opens your
browser when the login has ended, if it runs in a terminal. There are three modes:

  -- PROGRAM  Run a program and exit with its status. The tunnel's address is passed in
              IAPMESH_CONNECT_HOST and IAPMESH_CONNECT_PORT, in PGHOST and PGPORT, and, for mysql://
              routes, in MYSQL_HOST and MYSQL_TCP_PORT. Ctrl-C goes to the program.
  --listen    Forward a local port until you press Ctrl-C.
  (default)   Use standard input and output, for example as an ssh ProxyCommand. This is the only
              mode for ssh:// routes; see "iapmesh ssh-config".

For postgres:// and mysql:// routes, the command generates a new password on each run so that other
users of this computer cannot connect as you. The password is passed to the program in PGPASSWORD or
MYSQL_PWD, or printed if there is no program. Use --password-file for a stable password that a GUI
client can save; PostgreSQL clients then authenticate with SCRAM.

The tunnel runs over HTTPS, honors HTTPS_PROXY, and closes when your session ends.

Use --key-file or --token-file to connect as a service. A connection closes when its token is no
longer valid, which with --key-file is after 24 hours. The file may be a pipe, which is read once.`,
		Example: `  iapmesh connect db.example.com -- psql -U reader orders
  iapmesh connect db.example.com:5432 -- pg_dump -U reader orders > orders.sql
  iapmesh connect shop.example.com:3306 -- mysql -u reader shop

  iapmesh connect db.example.com:5432 --listen 127.0.0.1:5432
  psql "host=127.0.0.1 user=reader dbname=orders"
  iapmesh connect db.example.com:5432 --listen 127.0.0.1:5432 --password-file orders.password

  ssh -o ProxyCommand='iapmesh connect %h:%p' ana@build.example.com

  iapmesh connect db.example.com --key-file backup.key -- pg_dump -U reader orders > orders.sql`,
		RunE: func(cmd *cobra.Command, args []string) error {
			host, port, err := parseApplication(args[0])
			if err != nil {
				return err
			}
			flag, file, err := service.chosen(cmd)
			if err != nil {
				return err
			}

			to := application{Context: c, passwordFile: passwordFile, login: newLoginGuard(c),
				Application: userclient.Application{Host: host, Port: port, Token: service.tokens(cmd.Context(), c, host)}}
			if listen == "" && len(args) == 1 {
				if passwordFile != "" {
					return cli.Usagef("--password-file requires --listen or a program")
				}
				if isStdin(file) {
					return cli.Usagef("%s: standard input is the tunnel: use a file, --listen or a program", flag)
				}
				return to.connectStreams(cmd.Context())
			}
			return to.listen(cmd.Context(), cmp.Or(listen, "127.0.0.1:0"), args[1:])
		},
	}

	cmd.Flags().StringVar(&listen, "listen", "", "loopback `ADDRESS:PORT` to listen on, such as 127.0.0.1:5432")
	service.register(cmd)
	cmd.Flags().StringVar(&passwordFile, "password-file", "", "`FILE` that stores the local password for a "+
		"postgres:// or mysql:// route; created if missing")
	return cmd
}

// parseApplication parses HOST or HOST:PORT.
func parseApplication(text string) (host, port string, err error) {
	host = text
	if strings.Contains(text, ":") {
		if host, port, err = net.SplitHostPort(text); err == nil {
			_, err = strconv.ParseUint(port, 10, 16)
		}
	}
	if err == nil {
		host, err = userclient.ParseHost(strings.TrimSuffix(host, "."))
	}
	if err != nil {
		return "", "", cli.Usagef("%.100q: expected the host and port of an application, such as "+
			"db.example.com:5432", text)
	}
	return host, port, nil
}

// application is the TCP application that "iapmesh connect" connects to.
type application struct {
	*cli.Context
	userclient.Application
	passwordFile string            // if empty, a new password is generated for each run
	onNote       func(line string) // shows the proxies' notices for a local port
	login        loginGuard
}

func (a application) client() userclient.Client {
	return userclient.Client{Timeout: a.Timeout, Progress: a.Stderr, OnNote: a.onNote}
}

// authenticated runs a call to the application's host. For a user, it signs in if necessary.
func (a application) authenticated(ctx context.Context, call func() error) error {
	if a.Token != nil {
		return call()
	}
	return a.login.do(ctx, userclient.Address(a.Host), call)
}

// findPort sets the port if the command line has none.
func (a *application) findPort(ctx context.Context) error {
	if a.Port != "" {
		return nil
	}

	var ports []string
	err := a.authenticated(ctx, func() (err error) {
		ports, err = a.client().Ports(ctx, a.Application)
		return err
	})
	switch {
	case fault.Is(err, fault.NotFound): // also the answer of release 0.8
		return cli.Hint(err, "Check the host name, or add the application's port, as in %s:5432.", a.Host)
	case err != nil:
		return err
	case len(ports) > 1:
		return cli.Usage(cli.Hint(fmt.Errorf("%s has several ports: %s", a.Host, strings.Join(ports, ", ")),
			"Choose one, as in: iapmesh connect %s", shell.Operand(net.JoinHostPort(a.Host, ports[0]))))
	}
	a.Port = ports[0]
	return nil
}

// checkCredential fails if connections would, for lack of a login or a token. A user thus signs in before the
// program starts. Other failures, such as an unreachable mesh, are left for each connection to report.
func (a application) checkCredential(ctx context.Context) error {
	if a.Token != nil {
		_, err := a.Token()
		return err
	}

	client := a.client()
	client.CheckTokens = true
	return a.authenticated(ctx, func() error {
		_, err := client.Token(ctx, userclient.Address(a.Host))
		if fault.Is(err, fault.Unauthenticated) {
			return err
		}
		return userclient.CheckLogin()
	})
}

// connect tunnels conn to the application, and then closes conn.
func (a application) connect(ctx context.Context, conn tunnel.Conn) error {
	defer conn.Close()

	// Only opening can be repeated after a sign-in. A session that ends later takes its connection with it.
	var opened *userclient.Connection
	err := a.authenticated(ctx, func() (err error) {
		opened, err = a.client().Open(ctx, a.Application)
		return err
	})
	if err != nil {
		return err
	}

	err = opened.Run(ctx, conn)
	if a.Token != nil {
		return err
	}
	return signInAt(userclient.Address(a.Host), err)
}

// streams adapts standard input and output to a tunnel.Conn. When the application finishes sending, the input
// is closed too, because input from a terminal would otherwise never end.
type streams struct {
	*io.PipeReader
	io.Writer
	input *io.PipeWriter
	notes io.Writer
}

var _ tunnel.NoteTaker = streams{}

// TakeNote implements tunnel.NoteTaker. The line ends in \r\n because ssh may have put the terminal in raw
// mode.
func (s streams) TakeNote(line string) { fmt.Fprint(s.notes, escape.Line(line), "\r\n") }

func (s streams) CloseWrite() error { return s.input.Close() }

func (a application) connectStreams(ctx context.Context) error {
	if err := a.findPort(ctx); err != nil {
		return err
	}

	// Accept every gateway protocol, which is safe because no other local user can access these streams.
	a.Gateways = strings.Join(scheme.Gateways(), ", ") + ", " + tunnel.TakesNotes
	reader, writer := io.Pipe()
	go func() { // runs until the process exits: reading standard input cannot be interrupted
		_, err := io.Copy(writer, a.Stdin)
		_ = writer.CloseWithError(err)
	}()
	return a.connect(ctx, streams{reader, cli.Underlying(a.Stdout), writer, cli.Underlying(a.Stderr)})
}

// localPort is a loopback listener that forwards local connections to an application.
type localPort struct {
	application
	listener net.Listener
	guard    tunnel.Guard // nil for a tcp:// route, which accepts any local client
}

// listen forwards a local port until Ctrl-C or, if a program is given, until the program exits.
func (a application) listen(ctx context.Context, address string, program []string) error {
	at, err := netip.ParseAddrPort(strings.Replace(address, "localhost:", "127.0.0.1:", 1))
	if err != nil || !at.Addr().IsLoopback() {
		return cli.Usagef("--listen %.100q: expected a loopback address, such as 127.0.0.1:%s, so that others "+
			"cannot connect as you", address, cmp.Or(a.Port, "5432"))
	}

	if err := a.checkCredential(ctx); err != nil {
		return err
	}
	if err := a.findPort(ctx); err != nil {
		return err
	}

	// A connection pool receives the same notice once for each connection.
	notices := rate.Sometimes{Interval: 30 * time.Second}
	a.onNote = func(line string) { notices.Do(func() { a.Note("%s", escape.Line(line)) }) }

	p := &localPort{application: a}
	switch scheme, err := (userclient.Client{Timeout: a.Timeout}).Gateway(ctx, a.Application); {
	case err != nil && (len(program) > 0 || a.passwordFile != ""):
		return err
	case a.passwordFile != "" && scheme != resource.SchemePostgres && scheme != resource.SchemeMySQL:
		return cli.Usagef("--password-file applies only to postgres:// and mysql:// routes, and "+
			"%s is neither", a.Application)
	// Listen even if the mesh is unreachable, because it may become reachable later. The route's scheme is
	// unknown in that case, so nodes accept the port's connections only for a tcp:// route.
	case err != nil:
	case scheme == resource.SchemeSSH:
		return cli.Usage(cli.Hint(fmt.Errorf("%s is an SSH server and cannot be forwarded to a local port: any "+
			"user of this computer could log in as you", a.Application), "Configure ssh to run this command instead: iapmesh "+
			"ssh-config %s", shell.Operand(a.Application.String())))
	case scheme == resource.SchemePostgres, scheme == resource.SchemeMySQL:
		p.Gateways = scheme
		p.guard, err = a.databaseGuard(scheme)
		if err != nil {
			return err
		}
	}

	if p.listener, err = new(net.ListenConfig).Listen(ctx, "tcp", at.String()); err != nil {
		return err
	}
	defer p.listener.Close()

	if len(program) > 0 {
		return p.runProgram(ctx, program)
	}

	if p.guard != nil {
		stop, err := p.serveOtherLocalhost(ctx)
		if err != nil {
			return err
		}
		defer stop()
	}

	a.Note("%s is at %s until Ctrl-C.", a.Application, p.listener.Addr())
	if a.passwordFile != "" { // this password outlives the command, so keep it out of logs
		a.Note("The password is in %s.", a.passwordFile)
	} else if p.guard != nil {
		a.Note("%s", p.guard.Credentials())
	}
	return p.serve(ctx)
}

// serveOtherLocalhost also serves the port on ::1 if the listener is on 127.0.0.1, and vice versa. A client
// that connects to "localhost" may try the other address first, and would send the password to any process
// listening there.
func (p *localPort) serveOtherLocalhost(ctx context.Context) (stop func(), _ error) {
	host, port, _ := net.SplitHostPort(p.listener.Addr().String())
	host = map[string]string{"127.0.0.1": "::1", "::1": "127.0.0.1"}[host]
	if host == "" {
		return func() {}, nil
	}

	free, err := new(net.ListenConfig).Listen(ctx, "tcp", net.JoinHostPort(host, "0"))
	if err != nil {
		return func() {}, nil //nolint:nilerr // this computer lacks the address
	}
	free.Close()

	other := *p
	if other.listener, err = new(net.ListenConfig).Listen(ctx, "tcp", net.JoinHostPort(host, port)); err != nil {
		return nil, cli.Hint(err, "A client connecting to localhost could send the password to that listener. "+
			"Choose another port.")
	}

	ctx, cancel := context.WithCancel(ctx)
	var serving sync.WaitGroup
	serving.Go(func() {
		if err := other.serve(ctx); err != nil {
			p.Note("%s", err)
		}
	})
	return func() {
		cancel()
		serving.Wait()
	}, nil
}

// serve accepts connections until the listener is closed, then waits for them to finish. Canceling ctx closes
// the listener and all connections.
func (p *localPort) serve(ctx context.Context) error {
	defer context.AfterFunc(ctx, func() { p.listener.Close() })()
	var open sync.WaitGroup
	defer open.Wait()

	for {
		conn, err := p.listener.Accept()
		if errors.Is(err, net.ErrClosed) {
			return nil
		}
		if err != nil {
			return err
		}

		open.Go(func() {
			defer context.AfterFunc(ctx, func() { conn.Close() })()
			if err := p.serveConn(ctx, conn); err != nil && ctx.Err() == nil {
				p.Note("%s", err)
			}
		})
	}
}

// serveConn serves one connection. Any hint is included in the message of the returned error.
func (p *localPort) serveConn(ctx context.Context, conn net.Conn) error {
	if p.guard == nil {
		return withHint(p.connect(ctx, conn.(*net.TCPConn)))
	}
	client, err := p.guard.Admit(conn)
	if errors.Is(err, tunnel.ErrPassword) {
		return fmt.Errorf("%s: %w", p.Application, err)
	} else if err != nil {
		return nil //nolint:nilerr // it has left, or has been told
	}
	err = withHint(p.connect(ctx, client))
	client.Finish(err)
	return err
}

func withHint(err error) error {
	if advice := cli.HintOf(err); advice != "" {
		return fmt.Errorf("%w. %s", err, advice)
	}
	return err
}
