package main

import (
	"bufio"
	"context"
	"errors"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/transcript"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func newAuditRecordingCommand(c *cli) *cobra.Command {
	var node string
	var asText bool
	cmd := &cobra.Command{
		Use: "recording ID", Short: "Write what was recorded within a request, as asciicast or as text",
		Long: `Write the recording of a request: the output of a command, or the arguments of a tool. Routes record this if
they have audit.content. Only owners may read it. ID is the request id, or its first 8 characters.

The output is asciicast, which asciinema plays. A player sends the user's bytes to your terminal. With --text,
control characters are escaped instead. With -o json, each event is one line, with its exact bytes in base64.
Commands and other events are markers in asciicast. In text, they are the only lines that begin with "[".

If pieces are missing, the command writes the others, and then fails.`,
		Example: `  iapmesh audit recording 4f1c20b7 > ana.cast
  iapmesh audit recording 4f1c20b7 --text`,
		RunE: func(cmd *cobra.Command, args []string) error {
			return c.writeRecording(cmd.Context(), strings.ToLower(args[0]), node, asText)
		},
	}
	cmd.Flags().BoolVar(&asText, "text", false, "write escaped text instead of asciicast")
	cmd.Flags().StringVar(&node, "node", "", "only what this `NODE` has recorded (default: the first one)")
	return cmd
}

func (c *cli) writeRecording(ctx context.Context, id, node string, asText bool) error {
	status, err := c.status(ctx)
	if err != nil {
		return err
	}
	aggregators, err := pickAggregators(status, "")
	if err != nil {
		return err
	}
	req := &iapmeshv1.ReadRecordingRequest{RequestId: id}
	if n := findNode(status, node); n != nil {
		req.Node = n.Node.Id
	} else if node != "" {
		return hint(fault.New(fault.NotFound, "no node %q", node), "iapmesh status lists the nodes.")
	}
	var sources []transcript.Source
	for _, n := range aggregators {
		sources = append(sources, transcript.Source{Name: n.Name,
			Client: iapmeshv1.NewRecordingServiceClient(c.nodeConn(n))})
	}
	buffered := bufio.NewWriter(c.stdout)
	out := transcript.NewCast(buffered)
	if asText {
		out = transcript.NewText(buffered)
	}
	result, err := transcript.Read(ctx, sources, req, func(p *transcript.Piece) error {
		if c.output == "table" {
			return out.Add(p)
		}
		records := recordPrinter{c: c}
		return records.print(&iapmeshv1.QueryResponse{Id: p.ID, Record: p.Record.AppendWithContent(nil)})
	})
	if fault.Is(err, fault.NotFound) {
		return hint(err, "Records arrive after some seconds. To see which requests have a recording: "+
			"iapmesh audit query --kind event")
	}
	if err == nil && c.output == "table" {
		err = errors.Join(out.Finish(result.Notes), buffered.Flush())
	}
	if err != nil {
		return err
	}
	for _, text := range result.Notes {
		c.note("%s", text)
	}
	if result.Incomplete {
		return hint(fault.New(fault.NotFound, "pieces of the recording are missing"),
			"iapmesh audit verify says whether records were lost or deleted.")
	}
	return nil
}
