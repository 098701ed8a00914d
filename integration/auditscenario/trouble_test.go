package auditscenario_test

import (
	"context"
	"net/http"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// sendUnauthenticatedRequests sends anonymous requests, which a proxy only counts, and more invalid tokens
// than the proxy records individually.
func (s *scenario) sendUnauthenticatedRequests() {
	refuse := func(c *client, times int, route string) {
		during := timed(func() {
			for range times {
				c.send(http.StatusUnauthorized, c.at.URL(nodetest.EchoHost, "/"+route+"/guess"), "*/*", "")
			}
		})
		s.add(c.entry(entry{kind: audit.KindDecision, countedAs: audit.KindRefusals, during: during, times: times,
			route: route, path: "/" + route + "/guess", decision: audit.Deny}))
	}

	refuse(s.anonymous(s.edge, fromScript), 5, "finance")

	flood := s.anonymous(s.edge, fromFlood)
	flood.token = "not-a-token"
	refuse(flood, 100, "api")
}

// spoolOverflows partitions the edge proxy while anonymous requests exceed their share of its small spool.
// The route keeps serving, so the requests that have no record are reported as a gap.
func (s *scenario) spoolOverflows() {
	s.restart(s.edge, func() {
		s.edge.Configure(func(c *node.Config) {
			c.Audit = node.Audit{SegmentBytes: 300 << 10, MaxBytes: 600 << 10}
		})
	})

	const times = 30
	visitor, path := s.anonymous(s.edge, fromVisitor), "/public/"+strings.Repeat("x", 7000)
	s.mesh.Cut(s.edge.Name)
	during := timed(func() {
		for range times {
			r := visitor.send(http.StatusOK, s.edge.URL(nodetest.EchoHost, path), "*/*", "")
			s.add(visitor.entry(entry{kind: audit.KindOutcome, quantity: atMostOne, request: r.id(),
				route: "public", path: path, status: http.StatusOK, size: int64(len(r.body))}))
		}
	})
	s.mesh.Heal(s.edge.Name)

	s.add(visitor.entry(entry{kind: audit.KindDecision, countedAs: audit.KindGap, during: during, times: times,
		route: "public", path: path, decision: audit.Allow, status: http.StatusOK, size: int64(len("hello"))}))
}

// forgeRecordsOnEdge writes two records into the log of the stopped edge proxy, signed with its key: a
// change by an owner, and a join refusal by another node. Neither happened, so the records are expected
// only as forgeries.
func (s *scenario) forgeRecordsOnEdge(victim person, key string) {
	s.forging.Store(true)
	config := s.edge.Config()
	id := must.Get(identity.Read(s.t.Context(), seal.Directory{Path: config.DataDir}))
	log := must.Get(spool.Open(spool.Config{
		Dir: id.Path(identity.SpoolDir), Node: id.NodeID, Region: config.Region, Mesh: id.MeshID,
		Signer:       audit.SignWith(id.NodeKey()),
		SegmentBytes: config.Audit.SegmentBytes, MaxBytes: config.Audit.MaxBytes,
	}))
	s.add(entry{kind: audit.KindRun, node: s.edge})

	ctx, stop := context.WithCancel(s.t.Context())
	stopped := make(chan error)
	go func() { stopped <- log.Run(ctx) }()

	for _, r := range []*audit.Record{
		{Kind: audit.KindRevocation, Detail: map[string]string{"action": "revoke.user", "value": victim.subject}},
		{Kind: audit.KindJoin, Detail: map[string]string{"decision": "refused", "source": fromLeak, "key": key}},
	} {
		r.Time = time.Now()
		<-must.Get(log.Append(r)).Done()
		s.add(entry{kind: audit.KindForged, node: s.edge})
	}

	stop()
	<-stopped
	must.Do(s.t, log.Close())
}
