package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/pires/go-proxyproto"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/release/compat"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/internal/report"
	"github.com/iapmesh/iapmesh/node/membership"
)

// opsServer answers /healthz, /readyz and /metrics where an operator's own tools ask: on loopback by default.
type opsServer struct {
	http.Server
	listener net.Listener // nil: no address is configured
}

// listenOps takes the address. ready says why the node should get no traffic, and what else an operator
// should know.
func listenOps(
	ctx context.Context, listen Listen, ready func() (why, warnings []string), metrics http.Handler,
) (*opsServer, error) {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /healthz", func(w http.ResponseWriter, _ *http.Request) { answer(w, nil, nil) })
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, _ *http.Request) {
		why, warnings := ready()
		answer(w, why, warnings)
	})
	if metrics != nil {
		mux.Handle("GET /metrics", metrics)
	}
	s := &opsServer{Server: http.Server{
		Handler: mux, ReadHeaderTimeout: 5 * time.Second, IdleTimeout: time.Minute, MaxHeaderBytes: 16 << 10,
	}}
	if listen.Ops == "" {
		return s, nil
	}
	l, err := new(net.ListenConfig).Listen(ctx, "tcp", listen.Ops)
	if err != nil {
		return nil, fault.New(fault.Invalid, "listen.ops: %w", err)
	}
	// Some load balancers, such as those of AWS, also send a PROXY header with their health checks.
	s.listener = behindBalancers(l, listen.ProxyProtocol, proxyproto.USE)
	return s, nil
}

// Run serves until ctx ends, and then frees the address.
func (s *opsServer) Run(ctx context.Context) error {
	if s.listener == nil {
		<-ctx.Done()
		return nil
	}
	stop := context.AfterFunc(ctx, func() { s.Close() })
	defer stop()
	if err := s.Serve(s.listener); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

func (a *assembly) serveOps(ctx context.Context) error {
	a.registry.MustRegister(append(newNodeMetrics(a), a.problemMetrics()...)...)
	server, err := listenOps(ctx, a.config.Listen, func() (why, warnings []string) {
		return a.readiness(ctx)
	}, promhttp.HandlerFor(a.registry, promhttp.HandlerOpts{}))
	if err != nil {
		return err
	}
	if server.listener != nil {
		a.ownPort(server.listener)
	}
	a.base = append(a.base, part{"ops", server.Run})
	return nil
}

// readiness is the source of both /readyz and the gRPC health service. The node is ready if why is empty. ctx
// ends when the node is told to stop.
func (a *assembly) readiness(ctx context.Context) (why, warnings []string) {
	if ctx.Err() != nil { // it still serves, so that load balancers can notice
		return []string{"this node is stopping"}, nil
	}
	if err := a.disks.trouble(); err != nil { // first: other checks may wait for the disk
		return []string{err.Error()}, nil
	}
	return a.unready(), a.warnings()
}

// unready says why the node should get no traffic: empty if it should.
func (a *assembly) unready() []string {
	var why []string
	v := a.source.Load()
	if v == nil && a.raft != nil && a.raft.Waiting() {
		return []string{"this control node has no state because it is new or its disk was restored or replaced: " +
			"it is waiting for a leader; start the control nodes that are down"}
	}
	if v == nil && a.etcd != nil && a.etcd.Healthy() != nil {
		return []string{"no view of the mesh yet: " + a.etcd.Healthy().Error()}
	}
	if v == nil {
		return []string{"no view of the mesh yet"}
	}
	n := v.Keyring.Nodes[a.id.NodeID]
	second := a.membership.Duplicate()
	switch {
	case second != nil:
		why = append(why, second.Error())
	case n == nil:
		why = append(why, "the mesh does not know this node")
	case !n.Trusted():
		why = append(why, "this node is "+string(n.State))
		if report.IsFence(n.Reason) {
			why = append(why, n.Reason)
		}
	}
	if !a.membership.Known() {
		why = append(why, "this node has not yet confirmed that the mesh still trusts it")
	}
	if err := a.membership.OldView(); err != nil {
		why = append(why, err.Error())
	}
	if trouble, serves := a.outOfReach(); !serves {
		why = append(why, trouble)
	}
	if trouble, serves := a.certificateTrouble(); !serves {
		why = append(why, trouble)
	}
	if trouble := a.dialOutTrouble(n); trouble != "" {
		why = append(why, trouble)
	}
	if off := a.membership.ClockOffset(); off.Abs() > keyring.Skew {
		why = append(why, "the clock on this node is "+txn.ClockText(off)+", so it rejects valid "+
			"sessions: check NTP")
	}
	if err := a.spool.Healthy(); err != nil {
		why = append(why, "audit: "+err.Error())
	}
	if trouble := a.storeTrouble(); trouble != "" && !a.config.HasRole(keyring.RoleProxy) {
		why = append(why, trouble)
	}
	if p := a.problem(); p != nil {
		why = append(why, p.Err.Error())
	}
	if a.config.HasRole(keyring.RoleProxy) && n != nil {
		if v.Keyring.ActiveSessionKey(n.ID) == nil {
			why = append(why, "no session key is active yet")
		}
		for _, name := range n.RecipientGroups() {
			// As where it was released just now.
			if group := v.Keyring.Groups[name]; group == nil || !seal.IsMember(*group, n.ID) {
				why = append(why, "this node cannot decrypt the secrets of recipient group "+name+" yet")
			}
		}
	}
	return why
}

// auditLagToWarn is how long audit records may wait before an operator is told.
const auditLagToWarn = 30 * time.Second

// warnings are what will stop this node if nobody acts, while it still serves. They do not take it out of a
// load balancer: all nodes have the same trouble at the same time, and serve on until their logs are full.
func (a *assembly) warnings() []string {
	var out []string
	if trouble := a.storeTrouble(); trouble != "" && a.config.HasRole(keyring.RoleProxy) {
		out = append(out, trouble) // its users are served all the same
	}
	if trouble, serves := a.outOfReach(); trouble != "" && serves {
		out = append(out, trouble)
	}
	for _, w := range a.clockWarnings() { // by that clock, every profile may have expired: then status fails
		out = append(out, w.Text)
	}
	if trouble, serves := a.certificateTrouble(); trouble != "" && serves {
		out = append(out, trouble)
	}
	if v := a.source.Load(); v != nil && v.Keyring.Nodes[a.id.NodeID] != nil {
		text, command := rollout.RoleMismatch(v.Keyring.Nodes[a.id.NodeID], a.config.KeyringRoles())
		if text != "" {
			out = append(out, strings.TrimSuffix(text+": "+compat.VerbFirst(command), ": "))
		}
	}
	for _, f := range a.failingAggregators() {
		name := f.Name
		if v := a.source.Load(); v != nil && v.Keyring.Nodes[name] != nil {
			name = v.Keyring.Nodes[name].Name + " (" + name + ")"
		}
		out = append(out, fmt.Sprintf("audit: aggregator %s has accepted no records since %s: %v",
			name, f.Since.UTC().Format(time.RFC3339), f.Err))
	}
	if trouble := a.bucketTrouble(); trouble != nil {
		out = append(out, "audit: "+trouble.Error)
	}
	if lag := a.spool.Lag(); lag > auditLagToWarn {
		out = append(out,
			fmt.Sprintf(
				"audit: %d records have been waiting for an aggregator for %s; this node's log is %.0f%% full, and "+
					"when it is full, users get 503",
				a.spool.Depth(), lag.Round(time.Second), 100*a.spool.Fullness()))
	}
	return out
}

// storeTrouble says why this node, an aggregator, cannot store audit records; empty if it can, or is none.
func (a *assembly) storeTrouble() string {
	if a.collector == nil {
		return ""
	}
	err := a.disks.auditTrouble()
	if err == nil {
		err = a.collector.Healthy()
	}
	if err != nil {
		return "this aggregator cannot store audit records: " + err.Error()
	}
	return ""
}

// outOfReach says that no leader reaches this control node, which then hears of no change and votes for
// nothing. It still serves users where nobody leads: that is no fault of its own, and taking all such nodes
// out would end every application.
func (a *assembly) outOfReach() (trouble string, serves bool) {
	if a.etcd != nil {
		if err := a.etcd.Healthy(); err != nil {
			return "this control node gets no response from etcd: " +
				err.Error(), a.config.HasRole(keyring.RoleProxy)
		}
	}
	if a.raft == nil {
		return "", true
	}
	raft := a.raft.State()
	switch {
	case raft.Role == "leader" || raft.LastContact >= 0 && raft.LastContact <= keyring.LiveWithin:
		return "", true
	case time.Since(a.membership.LastAnswer()) < membership.AnswerWithin:
		return "this control node can reach the leader, but the leader cannot reach it at " + a.addresses.Mesh +
			": check advertise.mesh, and that the other control nodes can connect to it", false
	case a.env.Now().Sub(a.started) <= keyring.LiveWithin:
		return "", true // it may be the first that was started
	}
	return "this control node has no contact with a leader: it is partitioned, or most control nodes are down",
		a.config.HasRole(keyring.RoleProxy)
}

func answer(w http.ResponseWriter, why, warnings []string) {
	w.Header().Set("Content-Type", "application/json")
	status := map[string]any{"status": "ok"}
	if len(warnings) > 0 {
		status["warnings"] = warnings
	}
	if len(why) > 0 {
		w.WriteHeader(http.StatusServiceUnavailable)
		status["status"], status["reasons"] = "unavailable", why
	}
	_ = json.NewEncoder(w).Encode(status) // whoever asked has gone
}
