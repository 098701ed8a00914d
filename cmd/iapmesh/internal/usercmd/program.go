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

// runProgram serves the port as long as a program runs. Signals are for the program: Ctrl-C in psql cancels a
// statement, and needs the port for that.
func (p *localPort) runProgram(ctx context.Context, args []string) error {
	signals := make(chan os.Signal, 4)
	for _, s := range []os.Signal{os.Interrupt, syscall.SIGQUIT, syscall.SIGTERM, syscall.SIGHUP} {
		if !signal.Ignored(s) { // as by nohup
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
				_ = program.Process.Signal(s) // it has ended, or the system has no such signal
			}
		case err := <-exited:
			p.listener.Close()
			select { // what the program has sent last may still be on its way
			case <-served:
			case <-signals:
			case <-time.After(p.Timeout):
			}
			cancel()
			<-served
			return statusOf(err)
		}
	}
}

// fromKeyboard reports whether a terminal has probably sent the signal, and so to the program, too.
func fromKeyboard(s os.Signal) bool {
	return (s == os.Interrupt || s == syscall.SIGQUIT) &&
		slices.ContainsFunc([]*os.File{os.Stdin, os.Stdout, os.Stderr},
			func(f *os.File) bool { return term.IsTerminal(int(f.Fd())) })
}

// statusOf counts as shells do.
func statusOf(err error) error {
	exit, ok := errors.AsType[*exec.ExitError](err)
	if !ok {
		return err
	}
	if status, ok := exit.Sys().(syscall.WaitStatus); ok && status.Signaled() {
		return cli.ExitStatus(128 + int(status.Signal()))
	}
	return cli.ExitStatus(exit.ExitCode())
}

// environment adds the connection to an environment.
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
	return append(slices.DeleteFunc(env, func(v string) bool { // of two values, exec takes the later one
		name, _, _ := strings.Cut(v, "=")
		return slices.Contains(unset, name)
	}), set...)
}
