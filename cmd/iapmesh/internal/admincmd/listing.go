package admincmd

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/profile"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// listing is a list of objects: as the mesh answered, for scripts, and as a table, for people.
type listing struct {
	answer  any        // a message, or what encodes as JSON
	above   []cli.Cell // lines
	below   []string
	columns []string // as table.head takes them
	items   []*item
	table   func(*cli.Table) // instead of columns
	yaml    bool             // with -o yaml, the items are printed as apply reads them
	// incomplete says that objects may be missing. The command fails with it, after it has shown the others.
	incomplete error
	// unsearched says that an older leader has cut the list. It is a warning, unless nothing was found.
	unsearched error

	now       time.Time
	nodeNames func() func(id string) string
	profile   *profile.Profile // who asks
}

type item struct {
	names  []string // by which get finds it; -o name prints the first
	answer any
	cells  []any
	yaml   string
	gone   bool // listed with --all only
}

// listFilter is what "get" or "describe" was asked for. The server applies it for the types that it pages.
type listFilter struct {
	names       []string // none, or the one object to show
	all         bool
	user, route string // only for connections
	noExportID  bool   // only for configuration resources
}

func (f listFilter) name() string {
	if len(f.names) == 0 {
		return ""
	}
	return f.names[0]
}

// lister asks the mesh for the objects of one type.
type lister func(context.Context, *cli.Context, listFilter) (*listing, error)

// listBy makes a listing of what a method of the API answers.
func listBy[S, Req, Resp any](
	method func(S, context.Context, *Req, ...grpc.CallOption) (*Resp, error),
	fill func(*listing, *Resp),
) lister {
	return func(ctx context.Context, c *cli.Context, _ listFilter) (*listing, error) {
		resp, err := cli.Unary(ctx, c, method, new(Req))
		if err != nil {
			return nil, err
		}
		l := newListing(ctx, c, resp)
		fill(l, resp)
		return l, nil
	}
}

func newListing(ctx context.Context, c *cli.Context, answer any) *listing {
	return &listing{answer: answer, now: time.Now(), profile: c.Profile,
		nodeNames: func() func(string) string { return nodeNames(ctx, c) }}
}

// add adds an object by its names and its cells, one for each column.
func (l *listing) add(answer any, names []string, cells ...any) *item {
	if m, ok := answer.(proto.Message); ok {
		answer = cli.JSONMessage{Message: m}
	}
	i := &item{names: names, answer: answer, cells: cells}
	l.items = append(l.items, i)
	return i
}

func (l *listing) time(at *timestamppb.Timestamp) string { return cli.StampText(at, l.now) }

// hide leaves out what is gone, and says so. omitted is how many the leader has left out already.
func (l *listing) hide(omitted int) {
	before := len(l.items)
	l.items = slices.DeleteFunc(l.items, func(i *item) bool { return i.gone })
	if n := omitted + before - len(l.items); n > 0 {
		l.below = append(l.below, fmt.Sprintf("not shown: %s, gone or revoked (iapmesh get nodes --all)",
			phrase.Count(n, "node")))
	}
}

func (l *listing) draw(t *cli.Table) {
	if l.table != nil {
		l.table(t)
		return
	}
	for _, line := range l.above {
		t.Styled(line.Style, "%s", line.Text)
	}
	if len(l.items) > 0 {
		t.Head(l.columns...)
	} else if len(l.above) == 0 {
		t.Line("none")
	}
	for _, i := range l.items {
		t.Row(i.cells...)
	}
	for _, line := range l.below {
		t.Styled(cli.Dim, "%s", line)
	}
}

// details shows each object alone, with a column on each line.
func (l *listing) details(t *cli.Table) {
	if l.table != nil {
		l.table(t)
		return
	}
	for n, i := range l.items {
		if n > 0 {
			t.Line("")
		}
		if i.yaml != "" {
			for line := range strings.Lines(i.yaml) {
				t.Line("%s", strings.TrimSuffix(line, "\n"))
			}
			continue
		}
		for n, column := range l.columns {
			t.Row(strings.ToLower(strings.TrimPrefix(column, "+")), i.cells[n])
		}
	}
}

// printListing writes a list as -o says.
func printListing(c *cli.Context, l *listing) error {
	separator := ""
	for _, i := range l.items {
		text := ""
		switch {
		case c.NamesOnly:
			text = cli.Printable(i.names[0]) + "\n"
		case c.Output == "yaml" && l.yaml:
			text, separator = separator+i.yaml, "---\n"
		}
		if _, err := io.WriteString(c.Stdout, text); err != nil {
			return err
		}
	}
	if c.NamesOnly || c.Output == "yaml" && l.yaml {
		return nil
	}
	return c.Print(l.answer, l.draw)
}
