package ssh_test

import (
	"context"
	"io"
	"testing"
	"testing/synctest"

	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestWarningsGoOnlyToStderrOfTerminalSessions(t *testing.T) {
	t.Parallel()
	for terminal, want := range map[bool]string{true: "\r\nit ends soon\r\nfault", false: "fault"} {
		synctest.Test(t, func(t *testing.T) {
			l := newProxiedConn(t)
			l.content = true
			l.stream.Warn = func(ctx context.Context, say func(string)) {
				say("it ends soon")
				<-ctx.Done()
			}
			must.Do(t, l.connect("deploy"))

			user, server := l.startCommand(terminal)
			synctest.Wait()
			_, _ = io.WriteString(server, "data")
			_, _ = io.WriteString(server.Stderr(), "fault")
			must.Do(t, server.Close())

			if out, errs := readAll(user), readAll(user.Stderr()); out != "data" || errs != want {
				t.Errorf("terminal %t: stdout = %q, stderr = %q; want \"data\" and %q", terminal, out, errs, want)
			}
		})
	}
}
