package collect_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// archiveFixture is an aggregator with small segments. Tests can change its clock and its knowledge of the
// nodes' roles.
type archiveFixture struct {
	*collect.Aggregator
	dir      string
	convert  atomic.Bool
	ahead    atomic.Int64 // offset of the aggregator's clock
	noProxy  atomic.Bool  // if true, the aggregator does not consider n2 a proxy
	settings func(*collect.Config)
}

func newArchiveFixture(t testing.TB, settings func(*collect.Config)) *archiveFixture {
	t.Helper()
	a := &archiveFixture{dir: t.TempDir(), settings: settings}
	a.reopen(t)
	t.Cleanup(func() { a.Close() })
	return a
}

func (a *archiveFixture) reopen(t testing.TB) {
	t.Helper()
	if a.Aggregator != nil {
		a.Close()
	}

	cfg := collect.Config{Dir: a.dir, Mesh: "m", Node: "agg", Signer: audit.SignWith(key("agg")), NodeKey: public,
		SegmentBytes: 40 << 10, Convert: a.convert.Load, Writer: a.writer,
		Now: func() time.Time { return time.Now().Add(time.Duration(a.ahead.Load())) },
		Peer: func(ctx context.Context) (string, error) {
			return metadata.ValueFromIncomingContext(ctx, "node")[0], nil
		}}
	if a.settings != nil {
		a.settings(&cfg)
	}

	var err error
	if a.Aggregator, err = collect.Open(cfg); err != nil {
		t.Fatal(err)
	}
}

func (a *archiveFixture) writer(node string) *audit.Writer {
	return &audit.Writer{Node: node, Region: "region-" + node, ProvisioningKey: "key-" + node,
		Proxy: node != "n2" || !a.noProxy.Load()}
}

// archive enables conversion, advances the clock, and converts all segments that are then due.
func (a *archiveFixture) archive(t testing.TB, after time.Duration) {
	t.Helper()
	a.convert.Store(true)
	a.ahead.Add(int64(after))
	if err := a.Archive(t.Context()); err != nil {
		t.Fatal(err)
	}
}

// files returns the paths in the store that end with suffix.
func (a *archiveFixture) files(t testing.TB, suffix string) (all []string) {
	t.Helper()
	if err := filepath.WalkDir(a.dir, func(path string, _ os.DirEntry, err error) error {
		if strings.HasSuffix(path, suffix) {
			all = append(all, path)
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}
	return all
}

// writtenRun holds the records that a node has written in one run.
type writtenRun struct {
	node   string
	run    audit.Run
	bodies [][]byte
}

// send ships the records with from ≤ seq < to, with a checkpoint after every 37 records and after the last
// one.
func (w *writtenRun) send(t testing.TB, a *collect.Aggregator, from, to int) {
	t.Helper()
	tree, name := audit.NewTree(), w.run.String()
	for _, body := range w.bodies[:from] {
		tree.Append(audit.LeafHash(body))
	}

	frames := audit.AppendFrame(nil, audit.EdgeOf(w.run, tree))
	now := time.Now().Truncate(time.Second)  // whole seconds keep the length of checkpoints, and so of segments, constant
	perCheckpoint := max(37, (to-from)/2000) // each checkpoint costs a signature and a sync
	var in []*iapmeshv1.ShipRequest
	for seq := from; seq < to; seq++ {
		frames = audit.AppendFrame(frames, audit.Frame{Run: w.run, Seq: uint64(seq), Body: w.bodies[seq]})
		if tree.Append(audit.LeafHash(w.bodies[seq])); seq%perCheckpoint != 0 && seq < to-1 {
			continue
		}
		note := must.Get(audit.Checkpoint{Mesh: "m", Node: w.node, Run: w.run, Size: tree.Size(), Root: tree.Root(),
			Time: now}.Sign(audit.SignWith(key(w.node))))
		in = append(in,
			&iapmeshv1.ShipRequest{Message: &iapmeshv1.ShipRequest_Frames{
				Frames: &iapmeshv1.ShipFrames{Run: name, Frames: frames}}},
			&iapmeshv1.ShipRequest{Message: &iapmeshv1.ShipRequest_Checkpoint{
				Checkpoint: &iapmeshv1.ShipCheckpoint{Run: name, Note: note}}})
		frames = nil
	}

	if _, acks, err := shipMessages(a, w.node, in...); len(acks) != len(in)/2 {
		t.Fatalf("acknowledged checkpoints = %d, want %d; error: %v", len(acks), len(in)/2, err)
	}
}

// generator makes random records and filters. It draws from few values, so that the filters often match.
type generator struct {
	*rand.Rand
	begin time.Time
}

func pick[T any](c generator, among ...T) T { return among[c.IntN(len(among))] }

// sometimes returns one of the values with probability 1/n, and the zero value otherwise.
func sometimes[T any](c generator, n int, among ...T) (v T) {
	if c.IntN(n) == 0 {
		return pick(c, among...)
	}
	return v
}

var veryLong = strings.Repeat("x", 1100)

func (c generator) subject() string {
	if c.IntN(60) == 0 {
		return pick(c, veryLong, "okta/\x00\"", "ana@example.com")
	}
	return pick(c, "okta/1", "okta/12", "okta/2", "saml/ü", "")
}

func (c generator) email() string {
	return pick(c, "ana@example.com", "Ana@Example.com", "\u212aim@example.com", "kim@example.com", "JÜ@b.de", "")
}

func (c generator) route() string {
	return pick(c, "billing", "bill", "wiki", "", fmt.Sprint("r", c.IntN(30)))
}

func (c generator) id() string {
	return pick(c, fmt.Sprintf("%08x", c.IntN(20)), "abc") + pick(c, "", "-1", "-12")
}

func (c generator) key() string { return pick(c, "key-n1", "key-n2", "key-n3", "old") }

func (c generator) time(n int) time.Time {
	return c.begin.Add(time.Duration(n) * 300 * time.Millisecond)
}

// record returns a random record for the node, timed as the nth record across all nodes.
func (c generator) record(node string, n int) audit.Record {
	r := audit.Record{Time: c.time(n).Add(time.Duration(c.IntN(2000))), RequestID: c.id(), Route: c.route(),
		Kind: pick(c, audit.KindDecision, audit.KindDecision, audit.KindDecision, audit.KindSignIn,
			audit.KindOutcome, audit.KindAdmin),
		Decision: pick(c, audit.Allow, audit.Allow, audit.Deny, ""), DurationMS: sometimes(c, 2, 1.5),
		Path:   pick(c, "/", "/admin", "/admin/users", "/administer", ""),
		Host:   pick(c, "wiki.example.com", "wiki.example.com:8443", "shop.example.com", ""),
		Detail: sometimes(c, 3, map[string]string{"by": "provider"}, map[string]string{"event": "output"}),
		SourceIP: pick(c, "10.0.0.1", "10.0.255.255", "10.1.0.1", "::ffff:10.0.0.1", "2001:db8::1", "2001:db8::/64",
			"10.0.0.0/24", "none", ""),
		Actor: audit.Actor{Subject: c.subject(), Email: c.email(), SessionID: c.id(),
			ProvisioningKey: pick(c, "key-"+node, "key-"+node, "key-"+node, c.key()), MintingProvisioningKey: c.key()}}

	switch c.IntN(100) {
	case 0:
		r.Time = r.Time.Add(-time.Minute)
	case 1:
		r.Time = r.Time.AddDate(1, 0, 0)
	}
	return r
}

func (c generator) filter(records int) collect.Filter {
	f := collect.Filter{
		User: sometimes(c, 5, c.subject(), c.email(), "jü@B.DE"), Route: sometimes(c, 6, c.route()),
		Decision: sometimes(c, 6, audit.Allow, audit.Deny), Node: sometimes(c, 8, "n1", "n2", "n9"),
		Kind:      sometimes(c, 5, audit.KindDecision, audit.KindOutcome, audit.KindForged, audit.KindSignIn, collect.Events),
		RequestID: sometimes(c, 8, c.id()), SessionID: sometimes(c, 8, c.id()), Path: sometimes(c, 10, "/", "/admin"),
		From: sometimes(c, 4, c.time(c.IntN(records))), To: sometimes(c, 4, c.time(c.IntN(records))),
		Text: sometimes(c, 8, c.id(), c.email(), c.key(), c.subject(), c.route(), "/admin", "10.0.0.1", "2001:db8::/32",
			"wiki.example.com", "https://shop.example.com/admin"),
		Limit: pick(c, 0, 1, 7, 100), Newest: c.IntN(3) > 0, WithoutEvents: c.IntN(2) > 0,
		ProvisioningKeys: sometimes(c, 8, map[string]bool{c.key(): true, c.key(): true}),
		Routes:           sometimes(c, 8, map[string]bool{}),
	}

	for n := pick(c, 2, 100); f.Routes != nil && n > 0; n-- {
		f.Routes[c.route()] = true
	}
	if text := sometimes(c, 7, "10.0.0.1/32", "10.0.0.0/15", "10.0.255.0/24", "2001:db8::2/128", "::/0"); text != "" {
		_ = f.Source.UnmarshalText([]byte(text))
	}
	return f
}

// runs generates the logs of three nodes. Node n1 has two runs.
func (c generator) runs(records int) []*writtenRun {
	first := audit.Run(c.begin.UnixMilli() << 16)
	runs := []*writtenRun{{node: "n1", run: first}, {node: "n1", run: first + 1}, {node: "n2", run: first},
		{node: "n3", run: first}}

	for n := range records {
		w := pick(c, runs[2*n/records], runs[2], runs[3])
		body := new(c.record(w.node, n)).AppendJSON(nil)
		if c.IntN(200) == 0 {
			body = pick(c, []byte("no record"), []byte("{\"kind\":\"decision\",\"route\":\"\xff\"}"))
		}
		w.bodies = append(w.bodies, body)
	}
	return runs
}

func newGenerator(seed uint64) generator {
	return generator{rand.New(rand.NewPCG(seed, 28)), time.Now().Add(-10 * time.Minute).Truncate(time.Second).UTC()}
}
