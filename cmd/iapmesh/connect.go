package main

import (
	"context"
	"errors"
	"io"
	"net"
	"net/netip"
	"strings"
	"sync"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/internal/tunnel"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/userclient"
)

func newConnectCommand(c *cli) *cobra.Command {
	var listen, tokenFile string
	cmd := &cobra.Command{
		Use: "connect HOST:PORT", Short: "Connect to a database, to SSH, or to another TCP application",
		Long: `Connect to a database, to SSH, or to another TCP application of the mesh, as the user who has signed in with
"iapmesh login". With --listen, other programs on this computer connect to it through that address, until
Ctrl-C. Without it, the command uses its standard input and output, so ssh can run it as ProxyCommand.

The connection uses HTTPS, also through the proxy that HTTPS_PROXY names. It ends when your session ends.

With --token-file, a service connects. Its connection ends with its token.`,
		Example: `  iapmesh connect db.example.com:5432 --listen 127.0.0.1:5432
  psql "host=127.0.0.1 user=ana dbname=orders"

  ssh -o ProxyCommand='iapmesh connect %h:%p' ana@build.example.com

  iapmesh token db.example.com --key-file backup.key --ttl 8h > token
  iapmesh connect db.example.com:5432 --token-file token --listen 127.0.0.1:5432`,
		RunE: func(cmd *cobra.Command, args []string) error {
			host, port, err := net.SplitHostPort(args[0])
			if err == nil {
				host, err = userclient.ParseHost(strings.TrimSuffix(host, "."))
			}
			if err != nil || port == "" {
				return usagef("%.100q: want the host and port of an application, such as db.example.com:5432", args[0])
			}
			to := application{c, userclient.Application{Host: host, Port: port, TokenFile: tokenFile}}
			if listen == "" {
				return to.connectStreams(cmd.Context())
			}
			return to.listen(cmd.Context(), listen)
		},
	}
	cmd.Flags().StringVar(&listen, "listen", "", "`ADDRESS:PORT` of this computer where programs connect, such as "+
		"127.0.0.1:5432")
	cmd.Flags().StringVar(&tokenFile, "token-file", "", "`FILE` with the token of a service; it is read for each connection")
	return cmd
}

// application is a TCP application to which a command line connects.
type application struct {
	*cli
	userclient.Application
}

func (a application) connect(ctx context.Context, conn tunnel.Conn) error {
	err := userclient.Client{Timeout: a.timeout}.Connect(ctx, a.Application, conn)
	if a.TokenFile != "" {
		return err
	}
	return signInFirst(err)
}

// streams are standard input and output. When the application has sent everything, both are over: nobody else
// would end the input of a terminal.
type streams struct {
	*io.PipeReader
	io.Writer
	input *io.PipeWriter
}

func (s streams) CloseWrite() error { return s.input.Close() }

func (a application) connectStreams(ctx context.Context) error {
	a.Gateways = resource.SchemeSSH + ", " + resource.SchemePostgres // nobody else can use these streams
	reader, writer := io.Pipe()
	go func() { // until the process ends: a read of standard input cannot be interrupted
		_, err := io.Copy(writer, a.stdin)
		_ = writer.CloseWithError(err)
	}()
	return a.connect(ctx, streams{reader, beneath(a.stdout), writer})
}

func (a application) listen(ctx context.Context, address string) error {
	at, err := netip.ParseAddrPort(strings.Replace(address, "localhost:", "127.0.0.1:", 1))
	if err != nil || !at.Addr().IsLoopback() {
		return usagef("--listen %.100q: want an address of this computer alone, such as 127.0.0.1:%s: others could "+
			"connect in your name", address, a.Port)
	}
	if err := a.HasCredential(); err != nil {
		return signInFirst(err)
	}
	var lc net.ListenConfig
	listener, err := lc.Listen(ctx, "tcp", at.String())
	if err != nil {
		return err
	}
	defer context.AfterFunc(ctx, func() { listener.Close() })()
	a.note("%s is at %s until Ctrl-C.", a.Application, listener.Addr())
	var open sync.WaitGroup
	defer open.Wait()
	for {
		conn, err := listener.Accept()
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			return err
		}
		open.Go(func() {
			if err := a.connect(ctx, conn.(*net.TCPConn)); err != nil && ctx.Err() == nil {
				text := err.Error()
				if h := (hintedError{}); errors.As(err, &h) {
					text += ". " + h.hint
				}
				a.note("%s", text)
			}
		})
	}
}
