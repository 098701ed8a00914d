package meshpages

import (
	"context"
	"errors"
	"fmt"
	"html"
	"log/slog"
	"regexp"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/console/internal/web/webtest"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// fakeMesh holds a mesh's state and acts as its leader. Like the real leader, it omits healthy proxies from
// the status summary of a large mesh.
type fakeMesh struct {
	cutOff string // the ID of a silent node that is still running
	grpc.ClientConnInterface
	t        *testing.T
	now      time.Time
	revision revision.Revision
	keys     map[string]*keyring.Key
	nodes    map[string]*keyring.Node
	cache    *web.Cache

	silent   map[string]time.Time         // by node ID; zero if the node has not reported to this leader
	applied  map[string]revision.Revision // by node ID, for nodes that are behind
	links    *iapmeshv1.Links
	noLeader bool
	listings int // calls of ListNodes
}

// newFakeMesh returns a mesh with the nodes ctl-1 to ctl-3, which joined with the key setup, and the
// proxies edge-004 and up, which joined with the key edge. The ID of each node and key is its name prefixed
// with "n-" or "k-".
func newFakeMesh(t *testing.T, size int) *fakeMesh {
	m := &fakeMesh{t: t, now: time.Date(2027, 1, 4, 12, 0, 0, 0, time.UTC),
		revision: revision.Revision{Epoch: 1, Index: 100},
		keys:     map[string]*keyring.Key{}, nodes: map[string]*keyring.Node{},
		silent: map[string]time.Time{}, applied: map[string]revision.Revision{}}
	m.cache = web.NewCache(func() time.Time { return m.now })
	go m.cache.Run(t.Context())

	all := []keyring.Role{keyring.RoleAggregator, keyring.RoleControl, keyring.RoleProxy}
	setup := m.addKey("k-setup", "setup", all...)
	setup.State, setup.MaxUses = keyring.KeyExhausted, 3
	if size > 3 {
		m.addKey("k-edge", "edge", keyring.RoleProxy)
	}

	for i := 1; i <= size; i++ {
		name, key := fmt.Sprintf("ctl-%d", i), setup
		if i > 3 {
			name, key = fmt.Sprintf("edge-%03d", i), m.keys["k-edge"]
		}
		key.Uses++
		m.nodes["n-"+name] = &keyring.Node{ID: "n-" + name, Name: name, State: keyring.NodeActive, Roles: key.Grants,
			Region: []string{"ap-south", "eu-west", "us-east"}[i%3], ProvisioningKey: key.ID, BoundKey: key.ID,
			Addresses:  keyring.Addresses{Mesh: fmt.Sprintf("10.0.%d.%d:7443", i%3, i)},
			EnrolledAt: key.CreatedAt, CertExpiresAt: m.now.Add(20 * time.Hour)}
	}
	return m
}

func (m *fakeMesh) addKey(id, name string, grants ...keyring.Role) *keyring.Key {
	issued := m.now.Add(-48 * time.Hour)
	m.keys[id] = &keyring.Key{ID: id, Name: name, State: keyring.KeyActive, Grants: grants,
		CreatedBy: "ana@example.com", CreatedAt: issued, NotBefore: issued, ExpiresAt: m.now.Add(240 * time.Hour)}
	return m.keys[id]
}

// rotate gives a key a successor with an hour of grace, and binds the given number of nodes to the successor.
func (m *fakeMesh) rotate(id, successor string, moved int) *keyring.Key {
	old := m.keys[id]
	next := m.addKey(successor, old.Name, old.Grants...)
	next.Predecessor, next.CreatedAt, next.NotBefore = id, m.now, m.now
	old.Successor, old.State, old.GraceUntil = successor, keyring.KeyRetiring, m.now.Add(time.Hour)

	for _, n := range m.snapshot().NodesByRegion() {
		if n.BoundKey == id && moved > 0 {
			n.BoundKey = successor
			moved--
		}
	}
	return next
}

// revoke revokes a key in the commit after revision 90. Its cascade quarantines the given number of nodes in the
// commit after revision 95.
func (m *fakeMesh) revoke(id string, quarantined int) *keyring.Key {
	k := m.keys[id]
	k.State, k.Cascade, k.RevokedAt, k.RevokedBy = keyring.KeyRevoked, keyring.CascadeQuarantine, m.now, k.CreatedBy
	k.CascadeRevision = revision.Revision{Epoch: 1, Index: 90}

	for _, n := range m.snapshot().NodesUnder(id)[:quarantined] {
		n.State, n.StateSince = keyring.NodeQuarantined, m.now
		n.StateRevision = revision.Revision{Epoch: 1, Index: 95}
	}
	return k
}

// entry returns the revision of the commit that revoked a key or quarantined a node. Another commit came between
// the leader's decision and that commit.
func (m *fakeMesh) entry(_ context.Context, path string) (store.Entry, error) {
	var at revision.Revision
	if id, isKey := strings.CutPrefix(path, state.PrefixKey); isKey {
		at = m.keys[id].CascadeRevision
	} else {
		at = m.nodes[strings.TrimPrefix(path, state.PrefixNode)].StateRevision
	}

	at.Index += 2
	return store.Entry{Key: path, Revision: at}, nil
}

func (m *fakeMesh) snapshot() *keyring.Snapshot {
	return keyring.NewSnapshot(m.revision, keyring.Contents{Keys: m.keys, Nodes: m.nodes})
}

func (m *fakeMesh) CallConn(ctx context.Context, f rpc.Func) error {
	if m.noLeader {
		return fault.New(fault.Unavailable, "no leader")
	}
	return f(ctx, m)
}

func (m *fakeMesh) statusOf(n *keyring.Node) *iapmeshv1.NodeStatus {
	s := &iapmeshv1.NodeStatus{Node: state.NodeProto(n), Leader: n.Name == "ctl-1", Live: true,
		ReportedAt: timestamppb.New(m.now), Report: &iapmeshv1.NodeReport{Version: "v0.7.0"}}
	if strings.HasSuffix(n.Name, "00") {
		s.Report.Version = "v0.6.0"
	}

	if since, silent := m.silent[n.ID]; silent {
		s.Live, s.ReportedAt, s.CutOff = false, state.Stamp(since), n.ID == m.cutOff
		if since.IsZero() {
			s.Report = nil
		}
	}
	return s
}

func (m *fakeMesh) Invoke(_ context.Context, _ string, req, reply any, _ ...grpc.CallOption) error {
	switch resp := reply.(type) {
	case *iapmeshv1.GetStatusResponse:
		resp.Status = &iapmeshv1.Status{Compatibility: &iapmeshv1.Compatibility{}, Links: m.links}
		large := len(m.nodes) > health.ManyNodes
		if large {
			resp.Status.Regions = []*iapmeshv1.RegionStatus{{Name: "eu-west"}}
		}
		for _, n := range m.nodes {
			s := m.statusOf(n)
			if !large || !n.OnlyProxy() || !health.Answers(s) || n.Region == req.(*iapmeshv1.GetStatusRequest).Region {
				resp.Status.Nodes = append(resp.Status.Nodes, s)
			}
		}
	case *iapmeshv1.ListNodesResponse:
		m.listings++
		for _, n := range m.nodes {
			resp.Nodes = append(resp.Nodes, m.statusOf(n))
		}
	}
	return nil
}

func (m *fakeMesh) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return &rolloutStream{mesh: m}, nil
}

// rolloutStream answers WatchRollout.
type rolloutStream struct {
	grpc.ClientStream
	mesh *fakeMesh
	at   revision.Revision
}

func (*rolloutStream) CloseSend() error { return nil }

func (s *rolloutStream) SendMsg(req any) error {
	s.at = state.RevisionOf(req.(*iapmeshv1.WatchRolloutRequest).Revision)
	return nil
}

func (s *rolloutStream) RecvMsg(reply any) error {
	rollout := &iapmeshv1.Rollout{}
	for id, applied := range s.mesh.applied {
		if since, silent := s.mesh.silent[id]; applied.Before(s.at) {
			rollout.Behind = append(rollout.Behind,
				&iapmeshv1.NodeBehind{NodeId: id, Awaited: !silent, LastContact: state.Stamp(since)})
		}
	}
	reply.(*iapmeshv1.WatchRolloutResponse).Rollout = rollout
	return nil
}

// page returns the page at a URL, and the name of its template.
func (m *fakeMesh) page(target string) (*web.Page, string) {
	m.t.Helper()
	r := webtest.NewRequest(target, nil, nil)
	r.View.Keyring, r.View.Revision, r.View.Config.Settings = m.snapshot(), m.revision, &resource.Settings{}
	r.NodeID, r.Leader, r.Cache, r.Logger = "n-ctl-2", m, m.cache, slog.New(slog.DiscardHandler)
	r.Now, r.Entry = func() time.Time { return m.now }, m.entry
	r.DialAggregator = func(*keyring.Node) (*grpc.ClientConn, error) { return nil, errors.New("no network") }

	path := r.URL.Path
	if path == "/" {
		path = "/{$}"
	}
	for _, kind := range []string{"key", "node"} {
		if name, found := strings.CutPrefix(path, "/"+kind+"s/"); found {
			r.SetPathValue(kind, name)
			path = "/" + kind + "s/{" + kind + "}"
		}
	}

	for _, route := range Section().Routes {
		if route.Path == path {
			s, err := route.Get(r)
			if err != nil {
				m.t.Fatal(err)
			}
			return s, route.Template
		}
	}
	m.t.Fatalf("no page at %s", target)
	return nil, ""
}

// text returns the visible text of the page at a URL, with a single space between elements.
func (m *fakeMesh) text(target string) string {
	m.t.Helper()
	s, template := m.page(target)
	markup, err := Section().Template(template).Part("page", s)
	if err != nil {
		m.t.Fatal(err)
	}

	text := regexp.MustCompile(`</?time[^>]*>`).ReplaceAllString(string(markup), "")
	text = regexp.MustCompile(`<[^>]*>`).ReplaceAllString(text, " ")
	return html.UnescapeString(strings.Join(strings.Fields(text), " "))
}

func (m *fakeMesh) shows(target string, phrases ...string) {
	m.t.Helper()
	text := m.text(target)
	for _, phrase := range phrases {
		if !strings.Contains(text, phrase) {
			m.t.Errorf("page %s lacks %q:\n%.2500s", target, phrase, text)
		}
	}
}

func (m *fakeMesh) omits(target string, phrases ...string) {
	m.t.Helper()
	text := m.text(target)
	for _, phrase := range phrases {
		if strings.Contains(text, phrase) {
			m.t.Errorf("page %s contains %q, want it omitted:\n%.2500s", target, phrase, text)
		}
	}
}
