package usercmd

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/term"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/mysqlport"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/pgport"
	"github.com/iapmesh/iapmesh/node/resource"
)

// runProgram runs a program and serves the port until it exits. Signals go to the program and do not close
// the port: Ctrl-C in psql cancels a statement, which needs a new connection.
func (p *localPort) runProgram(ctx context.Context, args []string) error {
	signals := make(chan os.Signal, 4)
	for _, s := range []os.Signal{os.Interrupt, syscall.SIGQUIT, syscall.SIGTERM, syscall.SIGHUP} {
		if !signal.Ignored(s) { // leave ignored signals ignored, as under nohup
			signal.Notify(signals, s)
		}
	}
	defer signal.Stop(signals)

	if err := ctx.Err(); err != nil {
		return err
	}

	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	program := exec.CommandContext(ctx, args[0], args[1:]...)
	program.Stdin, program.Stdout, program.Stderr = p.Stdin, cli.Underlying(p.Stdout), cli.Underlying(p.Stderr)
	program.Env = p.environment(os.Environ())
	if err := program.Start(); err != nil {
		return fmt.Errorf("start the program: %w", err)
	}

	served, exited := make(chan struct{}), make(chan error, 1)
	go func() {
		defer close(served)
		if err := p.serve(ctx); err != nil {
			p.Note("%s", err)
		}
	}()
	go func() { exited <- program.Wait() }()

	for {
		select {
		case s := <-signals:
			if !fromKeyboard(s) {
				_ = program.Process.Signal(s) // fails if the program has exited or the OS lacks the signal
			}
		case err := <-exited:
			p.listener.Close()
			select { // the program's last data may still be in flight
			case <-served:
			case <-signals:
			case <-time.After(p.Timeout):
			}
			cancel()
			<-served
			return exitStatus(err)
		}
	}
}

// fromKeyboard reports whether the signal probably came from a terminal, in which case the program has
// received it too.
func fromKeyboard(s os.Signal) bool {
	return (s == os.Interrupt || s == syscall.SIGQUIT) &&
		slices.ContainsFunc([]*os.File{os.Stdin, os.Stdout, os.Stderr},
			func(f *os.File) bool { return term.IsTerminal(int(f.Fd())) })
}

// exitStatus converts a program's exit error to an exit status. As in a shell, death by signal N gives 128+N.
func exitStatus(err error) error {
	exit, ok := errors.AsType[*exec.ExitError](err)
	if !ok {
		return err
	}
	if status, ok := exit.Sys().(syscall.WaitStatus); ok && status.Signaled() {
		return cli.ExitStatus(128 + int(status.Signal()))
	}
	return cli.ExitStatus(exit.ExitCode())
}

// environment returns env plus the variables that a client needs to connect to the port.
func (p *localPort) environment(env []string) []string {
	at := netip.MustParseAddrPort(p.listener.Addr().String())
	host, port := at.Addr().String(), strconv.Itoa(int(at.Port()))
	address := pgport.At(host, port)
	set := append([]string{"IAPMESH_CONNECT_HOST=" + host, "IAPMESH_CONNECT_PORT=" + port}, address.Set...)
	unset := address.Unset
	if p.Gateways == resource.SchemeMySQL {
		set = append(set, mysqlport.At(host, port).Set...)
	}
	if p.guard != nil {
		login := p.guard.Environment()
		set, unset = append(set, login.Set...), append(unset, login.Unset...)
	}
	// If a variable is set twice, exec uses the last value.
	return append(slices.DeleteFunc(env, func(v string) bool {
		name, _, _ := strings.Cut(v, "=")
		return slices.Contains(unset, name)
	}), set...)
}
