package gate_test

import (
	"context"
	"crypto/ed25519"
	"errors"
	"maps"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// eventLog is a spool that keeps a copy of every appended record. It writes to disk only after run is
// called.
type eventLog struct {
	*spool.Spool
	run      func()
	fullness float64
	gaps     int
	share    error

	mu      sync.Mutex
	records []audit.Record
}

func (l *eventLog) Fullness() float64  { return l.fullness }
func (l *eventLog) Gap(string, string) { l.gaps++ }

func (l *eventLog) AdmitsAnonymous() error { return l.share }

func (l *eventLog) Append(r *audit.Record) (spool.Ticket, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.records = append(l.records, *r)
	return l.Spool.Append(r)
}

type noRules struct{ gate.Protocol }

func (noRules) Check(*resource.Route) error { return nil }
func (noRules) Interrupt()                  {}

// admitEvents admits a request to a route with the given audit settings.
func admitEvents(t *testing.T, settings string, forwarded bool, wait time.Duration) (*gate.Permit, *eventLog) {
	t.Helper()
	docs, err := resource.Parse("mesh.yaml", []byte("{kind: Route, name: a, hosts: [a.example.com], mcp: {}, "+
		"upstreams: [{url: 'http://127.0.0.1:1'}], allow: [{anyone: true}], audit: {"+settings+"}}"))
	if err != nil {
		t.Fatal(err)
	}
	config, err := resource.Compile(docs, nil)
	if err != nil {
		t.Fatal(err)
	}

	s, err := spool.Open(spool.Config{Dir: t.TempDir(), Node: "n", Mesh: "m", SegmentBytes: 512 << 10,
		Signer: audit.SignWith(ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize)))})
	if err != nil {
		t.Fatal(err)
	}
	var running sync.WaitGroup
	t.Cleanup(func() {
		running.Wait()
		_ = s.Close()
	})

	log := &eventLog{Spool: s, run: func() { running.Go(func() { _ = s.Run(t.Context()) }) }}
	view := &state.View{Config: config, Keyring: keyring.NewSnapshot(revision.Revision{}, keyring.Contents{
		Nodes: map[string]*keyring.Node{"n": {ID: "n", ProvisioningKey: "key"}}})}

	p, err := gate.New(gate.Config{
		Node: "n", Region: "eu", View: func() *state.View { return view }, Spool: log, RecordWait: wait,
		Age: func() (time.Duration, bool) { return 0, true }, Live: session.NewLive(session.LiveConfig{}),
		Decided: prometheus.ObserverFunc(func(float64) {}), Now: time.Now,
	}).Admit(context.Background(), &gate.Request{
		ID: "request", Host: "a.example.com", Method: "POST", Path: target.Path{Clean: "/"}, View: view,
		Route: config.Route("a"), Forwarded: forwarded, Protocol: noRules{},
		Caller: gate.Caller{Source: netip.MustParseAddr("192.0.2.1")},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { p.Close(gate.Outcome{}) })
	return p, log
}

func outputEvent(text string) gate.Event {
	return gate.Event{Detail: map[string]string{audit.DetailEvent: audit.EventOutput}, Content: []byte(text)}
}

func TestOutcomeCountsShellsCommandsAndStatements(t *testing.T) {
	t.Parallel()
	p, log := admitEvents(t, "", true, 2*time.Minute)
	log.run()

	for _, e := range [][2]string{{"shell"}, {"command"}, {"command", "1/2"}, {"command", "2/2"}, {"exit"},
		{"statement"}, {"more"}, {"result"}} {
		if err := p.Record(gate.Event{Detail: map[string]string{audit.DetailEvent: e[0], "part": e[1]}}); err != nil {
			t.Fatal(err)
		}
	}

	p.Close(gate.Outcome{Status: 101})
	want := map[string]string{"shells": "1", "commands": "2", "statements": "1"}
	if end := log.records[len(log.records)-1]; !maps.Equal(end.Detail, want) {
		t.Errorf("details of the outcome record = %v, want %v", end.Detail, want)
	}
}

func TestEventRecordingFollowsAuditSettingsAndSpoolFullness(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		settings        string
		otherNode       bool
		fullness        float64
		size            int
		events, gaps    int
		content, refuse bool
	}{
		"with content":      {settings: "content: true", fullness: 0.49, events: 1, content: true},
		"without content":   {events: 1},
		"to another node":   {settings: "content: true", otherNode: true},
		"half full":         {settings: "content: true", fullness: 0.5, refuse: true},
		"half full, serves": {settings: "content: true, on_failure: serve", fullness: 0.5, gaps: 1},
		"too long":          {settings: "content: true", size: audit.MaxContent, refuse: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p, log := admitEvents(t, c.settings, !c.otherNode, 2*time.Minute)
			log.run()
			log.fullness = c.fullness

			err := p.Record(outputEvent("a" + strings.Repeat("b", c.size)))
			if errors.Is(err, gate.ErrNotRecorded) != c.refuse || err != nil && !c.refuse {
				t.Fatalf("Record: got error %v, want ErrNotRecorded = %v", err, c.refuse)
			}

			if len(log.records) != 1+c.events || log.records[0].Kind != audit.KindDecision || log.gaps != c.gaps {
				t.Fatalf("got %d gaps and the records %+v, want %v gaps, and the decision followed by %v events",
					log.gaps, log.records, c.gaps, c.events)
			}
			for _, r := range log.records[1:] {
				if !r.IsEvent() || r.RequestID != "request" || r.Route != "a" || r.Actor.ProvisioningKey != "key" ||
					!r.DecisionID.IsZero() || (r.Content != nil) != c.content {
					t.Errorf("event record = %+v, want the request's ID, route and key, no decision ID, and content only if enabled",
						r)
				}
			}
		})
	}
}

func TestUnsyncedEventCountsAsGapWhenServingOnFailure(t *testing.T) {
	t.Parallel()
	p, log := admitEvents(t, "content: true, on_failure: serve", true, time.Millisecond) // the spool is not started, so nothing is synced
	if err := p.Record(outputEvent("a")); err != nil || log.gaps != 2 {
		t.Errorf("Record returned %v with %d gaps, want no error and 2 gaps: the decision and the event", err, log.gaps)
	}
}

func TestAnonymousEventsAreRefusedWhenTheirAuditQuotaIsExhausted(t *testing.T) {
	t.Parallel()
	p, log := admitEvents(t, "content: true", true, 2*time.Minute)
	log.run()
	log.share = errors.New("used up")
	if err := p.Record(outputEvent("a")); !errors.Is(err, gate.ErrNotRecorded) || len(log.records) != 1 {
		t.Errorf("Record returned %v with the records %+v, want ErrNotRecorded and only the decision", err, log.records)
	}
}
