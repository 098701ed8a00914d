package main

import (
	"context"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/profile"
)

const (
	profileJSON = "IAPMESH_PROFILE_JSON" // the environment variable with a profile's content

	// patience covers the election of a new leader.
	patience = time.Minute
	// renewBefore is when the provider begins to warn that the profile expires.
	renewBefore = 14 * 24 * time.Hour
	// otherChanges is how long a change that the mesh refuses waits for another one.
	otherChanges = 3 * time.Second
)

// mesh is the way to the mesh. It connects with the first call, because the same run may create the mesh.
type mesh struct {
	ref     string // of the profile
	json    string // the profile's content, instead of ref
	unknown bool   // the run has yet to find out ref

	mu      sync.Mutex
	profile *profile.Profile // guarded by mu
	client  *profile.Client  // guarded by mu
	changed chan struct{}    // closed with the next change of this run; guarded by mu
	warned  map[string]bool  // the warnings that this run has shown; guarded by mu
}

// call makes one call of the leader and returns its answer. It tries other control nodes if one does not
// answer. The error carries a kind.
func call[S, Req, Resp any](
	ctx context.Context, m *mesh,
	method func(S, context.Context, *Req, ...grpc.CallOption) (Resp, error), req *Req,
) (resp Resp, err error) {
	client, err := m.connect()
	if err != nil {
		return resp, err
	}
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	return profile.Unary(ctx, client, method, req)
}

// change makes a change of the configuration. Terraform makes several at once, and does not know of all that
// one needs of another: a route with an identity provider needs Settings. So what the mesh refuses is tried
// again after each other change of this run.
func (m *mesh) change(ctx context.Context, do func() error) error {
	for {
		next := m.nextChange(false)
		err := do()
		if err == nil {
			m.nextChange(true)
		}
		if !fault.Is(err, fault.Invalid) {
			return err
		}
		select {
		case <-next:
		case <-time.After(otherChanges):
			return err
		case <-ctx.Done():
			return err
		}
	}
}

// nextChange returns what is closed with the next change. If that is now, it closes it.
func (m *mesh) nextChange(now bool) <-chan struct{} {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.changed == nil {
		m.changed = make(chan struct{})
	}
	next := m.changed
	if now {
		close(m.changed)
		m.changed = nil
	}
	return next
}

// newWarnings returns the warnings that this run has not shown yet. With each change, the leader sends those
// of the whole configuration.
func (m *mesh) newWarnings(all []string) (texts []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.warned == nil {
		m.warned = map[string]bool{}
	}
	for _, text := range all {
		if !m.warned[text] {
			m.warned[text], texts = true, append(texts, text)
		}
	}
	return texts
}

func (m *mesh) connect() (*profile.Client, error) {
	if m == nil || m.unknown {
		return nil, fault.New(fault.Unavailable, "the profile of the provider is not known yet: create the mesh "+
			"first, with terraform apply -target")
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.client != nil {
		return m.client, nil
	}
	p, err := m.load()
	if err != nil {
		return nil, err
	}
	client, err := p.Dial()
	if fault.Is(err, fault.Unauthenticated) {
		return nil, fault.New(fault.Unauthenticated, "%w. Ask another administrator for a new profile "+
			"(iapmesh admin issue)", err)
	}
	if err != nil {
		return nil, err
	}
	client.Patience = patience
	if m.json == "" {
		// If it cannot be saved, the next run asks anew.
		client.Revoked = func(r *profile.Revoked) { _ = p.KeepRevoked(m.ref, r) }
		client.ControlNodes = func(addresses []string) { _ = p.KeepControlNodes(m.ref, addresses) }
	}
	m.profile, m.client = p, client
	return client, nil
}

func (m *mesh) load() (*profile.Profile, error) {
	if m.json == "" {
		return profile.Load(m.ref)
	}
	p, err := profile.Parse([]byte(m.json))
	if err != nil {
		return nil, fmt.Errorf("%s: %w", profileJSON, err)
	}
	return p, nil
}

// expiresSoon says what to do if the profile expires soon.
func (m *mesh) expiresSoon() string {
	m.mu.Lock()
	defer m.mu.Unlock()
	cert, err := m.profile.Credential()
	if err != nil || time.Until(cert.Leaf.NotAfter) > renewBefore {
		return ""
	}
	return fmt.Sprintf("The certificate of administrator %s expires at %s. Renew it before: iapmesh admin renew",
		m.profile.Name, cert.Leaf.NotAfter.UTC().Format(time.RFC3339))
}
