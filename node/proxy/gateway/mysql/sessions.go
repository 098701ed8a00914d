package mysql

import (
	"context"
	"encoding/json"
	"errors"
	"maps"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
)

const (
	// MaxPeerMessage is the size limit for a request to Gateway.ServePeer, and for its reply.
	MaxPeerMessage = 16 << 10

	// keepClosed is how long a closed connection is remembered. Drivers often send KILL after a timeout has
	// closed the connection, and that KILL must not reach another server either.
	keepClosed = time.Minute
	findWithin = 2 * time.Second // timeout for another proxy to list its matching connections
)

// Gateway serves the mysql:// routes of one node. The zero value is ready to use.
type Gateway struct {
	// AskOthers sends a request to ServePeer on another node or, if node is empty, on all nodes that serve the
	// route. It returns the replies by node, and whether all nodes replied. It is nil if there are no other
	// nodes.
	AskOthers func(ctx context.Context, route, node string, request []byte) (map[string][]byte, bool)

	breaker breaker

	mu       sync.Mutex
	sessions map[string]map[*session]*requests // by route; the *requests is nil for a closed connection
}

// session holds what a KILL needs to know about a connection. It is immutable.
type session struct {
	connector
	identity  identity
	route     string
	requestID string
	subject   string
	program   string // the client's process ID, if it sent one
	account   credential
	loggedIn  time.Time

	dial   func(context.Context) (net.Conn, error) // connects to the same address again
	secret func() (string, error)                  // the account's current password
}

// register adds a connection to the gateway's sessions, and returns the function to call when it has ended.
func (g *Gateway) register(s *session, r *requests) (closed func()) {
	g.setSession(s, r)
	return func() {
		g.setSession(s, nil)
		time.AfterFunc(keepClosed, func() {
			g.mu.Lock()
			defer g.mu.Unlock()
			delete(g.sessions[s.route], s)
			if len(g.sessions[s.route]) == 0 {
				delete(g.sessions, s.route)
			}
		})
	}
}

func (g *Gateway) setSession(s *session, r *requests) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.sessions == nil {
		g.sessions = map[string]map[*session]*requests{}
	}
	if g.sessions[s.route] == nil {
		g.sessions[s.route] = map[*session]*requests{}
	}
	g.sessions[s.route][s] = r
}

// sessionsOf returns the route's sessions for which selects returns true. selects must not block.
func (g *Gateway) sessionsOf(route string, selects func(*session) bool) map[*session]*requests {
	g.mu.Lock()
	defer g.mu.Unlock()
	found := map[*session]*requests{}
	for s, r := range g.sessions[route] {
		if selects(s) {
			found[s] = r
		}
	}
	return found
}

// knowsOtherServer reports whether the session's route has recently connected to another server as well.
func (g *Gateway) knowsOtherServer(of *session) bool {
	return len(g.sessionsOf(of.route, func(s *session) bool {
		return s.identity.Server != of.identity.Server
	})) > 0
}

// newestPassword returns the password of the latest login to a session's account. It considers only the same
// upstream, because an old upstream must not receive a new upstream's password.
func (g *Gateway) newestPassword(of *session) string {
	same := g.sessionsOf(of.route, func(s *session) bool {
		return s.account.name == of.account.name && s.upstream.URL == of.upstream.URL
	})
	all := append(slices.Collect(maps.Keys(same)), of)
	newest := slices.MaxFunc(all, func(a, b *session) int { return a.loggedIn.Compare(b.loggedIn) })
	return newest.account.password
}

// The steps of a user's KILL. Each is performed by the node that has the target connection.
const (
	stepFind      = "find"      // list the user's connections that have the ID
	stepInterrupt = "interrupt" // drop the statement if the node has not sent it yet
	stepKill      = "kill"      // log in to the server and send KILL
)

// killRequest requests one step of a KILL. It is sent between nodes as JSON.
type killRequest struct {
	killCommand
	Step             string
	Subject, Account string // a KILL matches only connections with the same subject and account
	Program          string
	From, Target     string // the request IDs of both connections; Target is empty for stepFind
	Large            bool   // for stepKill, as reported by stepInterrupt
}

type killReply struct {
	Matches []match          // for stepFind
	Dropped bool             // for stepInterrupt: the statement was dropped and will not run
	Large   bool             // for stepInterrupt: the server may still be reading the statement
	Error   *mysqlwire.Error // the error to show to the user
}

// match is a candidate target of a KILL.
type match struct {
	RequestID string
	Identity  identity
	Rank      int
	node      string // empty for this node
}

// These ranks choose the target of a KILL if a user has the same connection ID on several servers. The
// connection with the highest sum of ranks is chosen.
const (
	rankOpen = 1 << iota
	rankBusy
	rankSameProgram

	topRank = rankOpen + rankBusy + rankSameProgram
)

// ServePeer performs a step of a KILL that another node has received, and returns the reply.
func (g *Gateway) ServePeer(ctx context.Context, route string, request []byte) ([]byte, error) {
	var k killRequest
	if err := json.Unmarshal(request, &k); err != nil {
		return nil, err
	}
	if k.Step != stepFind && k.Step != stepInterrupt && k.Step != stepKill {
		return nil, errors.New("this node does not know the step")
	}
	return json.Marshal(g.perform(ctx, route, k))
}

func (g *Gateway) perform(ctx context.Context, route string, k killRequest) (reply killReply) {
	found := g.sessionsOf(route, func(s *session) bool {
		return s.identity.ID == k.ID && s.subject == k.Subject && s.account.name == k.Account &&
			s.requestID != k.From && (k.Step == stepFind || s.requestID == k.Target)
	})
	if len(found) == 0 && k.Step != stepFind {
		return killReply{Error: killError(errGone)}
	}

	ctx, cancel := context.WithTimeout(ctx, endWithin)
	defer cancel()
	for s, r := range found {
		switch {
		case k.Step == stepFind:
			reply.Matches = append(reply.Matches,
				match{RequestID: s.requestID, Identity: s.identity, Rank: rank(r, s.program == k.Program)})
		case k.Step == stepKill:
			reply.Error = killError(g.kill(ctx, s, k.killCommand, k.Large))
		case r != nil:
			reply = r.interrupt(ctx)
		}
	}
	return reply
}

func rank(r *requests, sameProgram bool) (sum int) {
	if r != nil {
		sum += rankOpen
	}
	if r != nil && r.isBusy() {
		sum += rankBusy
	}
	if sameProgram {
		sum += rankSameProgram
	}
	return sum
}

// find returns the most likely targets of a KILL, and whether all nodes were searched.
func (g *Gateway) find(ctx context.Context, route string, k killRequest) (best []match, complete bool) {
	k.Step = stepFind
	all, complete := g.perform(ctx, route, k).Matches, true
	if !slices.ContainsFunc(all, func(m match) bool { return m.Rank == topRank }) {
		ctx, cancel := context.WithTimeout(ctx, findWithin)
		defer cancel()

		var replies map[string]killReply
		replies, complete = g.ask(ctx, route, "", k)
		for node, reply := range replies {
			for _, m := range reply.Matches {
				m.node = node
				all = append(all, m)
			}
		}
	}

	highest := 0
	for _, m := range all {
		highest = max(highest, m.Rank)
	}
	return slices.DeleteFunc(all, func(m match) bool { return m.Rank < highest }), complete
}

// performAt performs a step on the node that has the target connection.
func (g *Gateway) performAt(ctx context.Context, route string, target match, k killRequest) killReply {
	k.Target = target.RequestID
	if target.node == "" {
		return g.perform(ctx, route, k)
	}

	ctx, cancel := context.WithTimeout(ctx, findWithin+endWithin)
	defer cancel()
	replies, _ := g.ask(ctx, route, target.node, k)
	reply, answered := replies[target.node]
	if !answered {
		reply.Error = killError(errors.New("the proxy that has the connection does not answer"))
	}
	return reply
}

// ask calls AskOthers, encoding the request and decoding the replies.
func (g *Gateway) ask(ctx context.Context, route, node string, k killRequest) (map[string]killReply, bool) {
	if g.AskOthers == nil {
		return nil, true
	}

	request, _ := json.Marshal(k) // strings, numbers and booleans always encode
	bodies, complete := g.AskOthers(ctx, route, node, request)
	replies := map[string]killReply{}
	for from, body := range bodies {
		var reply killReply
		if json.Unmarshal(body, &reply) != nil {
			complete = false
			continue
		}
		replies[from] = reply
	}
	return replies, complete
}
