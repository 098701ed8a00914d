package auditcmd

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/audit/replay"
	"github.com/iapmesh/iapmesh/audit/transcript"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func newAuditRecordingCommand(c *cli.Context) *cobra.Command {
	var node string
	var form recordingForm
	cmd := &cobra.Command{
		Use: "export recording ID", Short: "Export a session recording as asciicast or text",
		Long: `Export a session recording, such as a command's output or a tool call's arguments. ID is the
request ID or its first 8 characters. Requires the owner role.

Content is recorded on routes that set audit.content. Database recordings always include the full
text of masked statements.

Formats:

  (default)  Asciicast, for replay with asciinema. Commands and other events are markers. Note that
             a player sends the user's raw bytes to your terminal.
  --text     Text with control characters escaped. Only event lines start with "[".
  --screen   What appeared on screen, with elapsed times, so an edited command is shown as it ran.
             After the time, "|" marks output, ">" a recorded command or statement, and "[" a note
             from the mesh. Notes count lines that were erased or overwritten before they were
             complete; --erased includes those lines, marked "~".
  -o json    One event per line, with its exact bytes in base64. With --screen, one object per screen
             line, including erased lines.

A control node audits each export before it starts. If parts of the recording are missing, the command
exports the rest and then fails.`,
		Example: `  iapmesh export recording 4f1c20b7 > ana.cast
  iapmesh export recording 4f1c20b7 --screen
  iapmesh export recording 4f1c20b7 --text`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if form.text && form.screen {
				return cli.Usagef("use --text or --screen, not both")
			}
			if form.erased && !form.screen {
				return cli.Usagef("--erased requires --screen")
			}
			return writeRecording(cmd.Context(), c, strings.ToLower(args[0]), node, form)
		},
	}

	cmd.Flags().BoolVar(&form.text, "text", false, "export escaped text instead of asciicast")
	cmd.Flags().BoolVar(&form.screen, "screen", false, "export what appeared on screen, with elapsed times")
	cmd.Flags().BoolVar(&form.erased, "erased", false, "with --screen, include erased lines")
	cmd.Flags().StringVar(&node, "node", "", "export the recording made by this `NODE` (default: "+
		"the first node)")
	return cmd
}

// recordingForm holds the flags that select a recording's output format.
type recordingForm struct{ text, screen, erased bool }

// recordingWriter writes a recording. Add is called for each piece, and then Finish with any notes about the
// recording.
type recordingWriter interface {
	Add(*transcript.Piece) error
	Finish(notes []string) error
}

func newRecordingWriter(ctx context.Context, c *cli.Context, w io.Writer, form recordingForm) recordingWriter {
	switch {
	case form.screen:
		s := &screenWriter{c: c, text: replay.Text{To: w, Erased: form.erased}}
		s.renderer = replay.New(s.line, nil)
		s.renderer.Halt = func() bool { return ctx.Err() != nil }
		return s
	case c.Output != "table":
		return eventWriter{c}
	case form.text:
		return transcript.NewText(w)
	}
	return transcript.NewCast(w)
}

// eventWriter writes each event as JSON.
type eventWriter struct{ c *cli.Context }

func (w eventWriter) Add(p *transcript.Piece) error {
	records := recordPrinter{c: w.c}
	return records.print(&iapmeshv1.QueryResponse{Id: p.ID, Record: p.Record.AppendWithContent(nil)})
}

func (eventWriter) Finish([]string) error { return nil }

// screenWriter writes the transcript that the console shows.
type screenWriter struct {
	c        *cli.Context
	renderer *replay.Renderer
	text     replay.Text
	err      error // the first error from writing JSON
}

func (w *screenWriter) line(l replay.Line) {
	if w.c.Output == "table" {
		w.text.Add(l)
		return
	}
	data, err := json.Marshal(struct {
		Time time.Time   `json:"time"`
		Kind replay.Kind `json:"kind"`
		Text string      `json:"text"`
	}{w.renderer.Begin().Add(l.At).UTC(), l.Kind, l.Text})
	w.err = cmp.Or(w.err, err)
	if w.err == nil {
		w.err = w.c.PrintJSONLine(data)
	}
}

func (w *screenWriter) Add(p *transcript.Piece) error {
	if w.renderer.Begin().IsZero() && w.c.Output == "table" {
		w.text.Add(replay.Line{Kind: replay.Note, Text: "began " + phrase.Time(p.Record.Time)})
	}
	w.renderer.Add(p)
	return cmp.Or(w.err, w.text.Err())
}

func (w *screenWriter) Finish(notes []string) error {
	w.renderer.Finish()
	if w.c.Output != "table" {
		return w.err
	}
	return w.text.Finish(w.renderer.Elapsed(), notes)
}

func writeRecording(ctx context.Context, c *cli.Context, id, node string, form recordingForm) error {
	if err := collect.CheckRequestID(id); err != nil {
		return cli.Hint(err, "iapmesh get recordings lists the IDs.")
	}

	status, err := c.Status(ctx)
	if err != nil {
		return err
	}
	aggregators, err := cli.PickAggregators(status, "")
	if err != nil {
		return err
	}

	req := &iapmeshv1.ReadRecordingRequest{RequestId: id}
	if n := cli.FindNode(status, node); n != nil {
		req.Node = n.Node.Id
	} else if node != "" {
		return cli.Hint(fault.New(fault.NotFound, "no node %q", node), "iapmesh status lists the nodes.")
	}

	var sources []transcript.Source
	for _, n := range aggregators {
		sources = append(sources, transcript.Source{Name: n.Name,
			Client: iapmeshv1.NewRecordingServiceClient(c.NodeConn(n))})
	}

	buffered := bufio.NewWriter(c.Stdout)
	out := newRecordingWriter(ctx, c, buffered, form)
	result, err := transcript.Read(ctx, sources, req, out.Add)
	if fault.Is(err, fault.NotFound) {
		err = errors.Join(err, warnOfSilentProxies(c, status, &iapmeshv1.QueryRequest{Node: req.Node}))
		return cli.Hint(err, "Records take a few seconds to arrive. To see which requests have a recording: "+
			"iapmesh get recordings")
	}
	if err == nil {
		err = errors.Join(out.Finish(result.Notes), buffered.Flush())
	}
	if err != nil {
		return err
	}

	for _, text := range result.Notes {
		c.Note("%s", text)
	}
	if result.Incomplete {
		return cli.Hint(fault.New(fault.NotFound, "parts of the recording are missing"),
			"To check whether records were lost or deleted: iapmesh verify audit")
	}
	return nil
}
