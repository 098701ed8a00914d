package mesh

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// The files that hold what Config.Brief keeps off the screen.
const (
	logFile  = "nodes.log"
	tourFile = "tour.txt"
)

// routineRecord matches a log record below the level of a warning, in the text or the JSON format.
var routineRecord = lazy.MustCompile(`^(time=\S+ level=|\{"time":"[^"]+","level":")(DEBUG|INFO)\b`)

// progress reports a step of the startup, if the output is brief.
func (m *Mesh) progress(step string) {
	if m.config.Brief {
		fmt.Fprintln(m.config.Out, m.config.Paint("2", step+"..."))
	}
}

// openLog creates the file for the nodes' logs, replacing the file of an earlier run.
func (m *Mesh) openLog() (*os.File, error) {
	f, err := os.OpenFile(m.path(logFile), os.O_WRONLY|os.O_CREATE|os.O_TRUNC|os.O_APPEND, 0o600)
	if err != nil {
		return nil, fault.New(fault.Invalid, "create the nodes' log: %w", err)
	}
	return f, nil
}

// nodeLog returns the writer for the output of the node in region i.
func (m *Mesh) nodeLog(i int) io.Writer {
	prefix := label(regions[i])
	screen := &lines{out: m.config.Log, prefix: m.config.Paint([...]string{"36", "33", "35"}[i], prefix)}
	if m.log == nil {
		return screen
	}
	return &lines{out: splitLog{file: &lines{out: m.log, prefix: prefix}, screen: screen}}
}

// splitLog writes every line to a file, and also shows the lines that need attention: warnings, errors, and
// output that is not a log record, such as a panic. Each write must consist of complete lines.
type splitLog struct{ file, screen io.Writer }

// Write implements io.Writer.
func (s splitLog) Write(p []byte) (int, error) {
	_, fileErr := s.file.Write(p)

	for line := range bytes.Lines(p) {
		// If the file cannot be written, show everything. An error would close the node's output instead.
		if fileErr == nil && routineRecord.Compiled().Match(line) {
			continue
		}
		if _, err := s.screen.Write(line); err != nil {
			return 0, err
		}
	}
	return len(p), nil
}

// announce tells the user that the mesh is ready, and how to use it.
func (m *Mesh) announce(d *Description, elapsed time.Duration, profileNote string) error {
	var text string
	if m.config.Brief {
		if err := m.writeFile(tourFile, []byte(m.summary(d, elapsed, profileNote, unpainted))); err != nil {
			return err
		}
		text = m.firstScreen(d, elapsed, profileNote)
	} else {
		text = m.summary(d, elapsed, profileNote, m.config.Paint) +
			"\n" + m.config.Paint("2", "Press Ctrl-C to stop the mesh. Logs follow.") + "\n\n"
	}

	_, _ = io.WriteString(m.config.Out, text) // there is nowhere to report a write error
	return nil
}

func unpainted(_, text string) string { return text }

// firstScreen returns what a new user needs first. It fits 24 rows of 80 columns, with room for long paths to
// wrap.
func (m *Mesh) firstScreen(d *Description, elapsed time.Duration, profileNote string) string {
	var b strings.Builder
	bold := func(text string) string { return m.config.Paint("1", text) }
	dim := func(text string) string { return m.config.Paint("2", text) }
	link := func(host string, port int) string {
		return m.config.Paint("36", fmt.Sprintf("https://%s:%d/", host, port))
	}

	fmt.Fprintf(&b, "\n%s in %.1f s: three regions, one sign-in.\n\n", bold("The mesh is ready"),
		elapsed.Seconds())
	fmt.Fprintf(&b, "  Open     %s     %s\n", link(EchoHost, m.ports.proxy(0)),
		dim("accept the development certificates"))
	fmt.Fprintf(&b, "  Console  %s  %s\n\n", link(ConsoleHost, m.ports.console(0)),
		dim("ana is an owner, bob a viewer"))

	for _, u := range d.Provider.Users {
		groups := cmp.Or(strings.Join(u.Groups, ", "), "no group")
		fmt.Fprintf(&b, "  %-20s  password %s  %s\n", u.Username, bold(u.Password), dim(groups))
	}

	fmt.Fprintf(&b, "\n%s\n", bold("Try"))
	fmt.Fprintf(&b, "  1. Sign in as ana. Her session also works at %s\n", link(EchoHost, m.ports.proxy(1)))
	fmt.Fprintf(&b, "  2. Open %s, which allows bob and denies ana.\n", link(BillingHost, m.ports.proxy(0)))
	fmt.Fprintf(&b, "  3. In another terminal, find these requests in the audit log:\n")
	if profileNote != "" {
		fmt.Fprintf(&b, "     %s\n", profileNote)
	}
	fmt.Fprintf(&b, "     %s\n\n", m.command("query", "audit", d.Provider.Users[0].Username))

	fmt.Fprintf(&b, "  More to try  %s\n", m.path(tourFile))
	fmt.Fprintf(&b, "  Node logs    %s\n", m.path(logFile))
	fmt.Fprintln(&b, dim("Press Ctrl-C to stop. Warnings appear below; --log-level info shows everything."))
	return b.String()
}
