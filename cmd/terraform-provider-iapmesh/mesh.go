package main

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/client"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

const (
	profileJSON = "IAPMESH_PROFILE_JSON" // environment variable that holds a profile's contents

	// callTimeout limits each call to the mesh. It is long enough to cover a leader election.
	callTimeout = time.Minute
	// renewBefore is how long before the profile expires the provider starts to warn.
	renewBefore = 14 * 24 * time.Hour
	// retryWait is how long a rejected change waits for another change that may resolve the rejection.
	retryWait = 3 * time.Second
)

// mesh is the provider's connection to the mesh. It connects lazily, because the same run may create the
// mesh.
type mesh struct {
	ref     string // profile name or path
	json    string // the profile's contents, used instead of ref if set
	unknown bool   // true if Terraform does not know the value of ref yet
	// noProfile is true if the profile did not exist when the provider was configured. A single warning then
	// says that the leader has checked nothing.
	noProfile bool
	confirmed []string // see ApplyRequest.confirm

	plan      previewer
	run       ledger
	deletions deletions
	report    reporter
	applying  atomic.Bool // true once this run has started making changes
	refreshed atomic.Bool // true once this run has read a single resource, which a destroy plan does not do

	mu      sync.Mutex
	client  *client.Client // guarded by mu
	changed chan struct{}  // closed when this run next makes a change; guarded by mu
}

// Invoke implements grpc.ClientConnInterface by calling the leader. Its errors have a fault.Kind.
func (m *mesh) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	c, err := m.connect()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	if message, ok := req.(proto.Message); ok {
		req = m.withConfirmations(message)
		return m.explainUnconfirmed(ctx, message, c.Conn().Invoke(ctx, method, req, resp, opts...))
	}
	return c.Conn().Invoke(ctx, method, req, resp, opts...)
}

// NewStream implements grpc.ClientConnInterface.
func (m *mesh) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	c, err := m.connect()
	if err != nil {
		return nil, err
	}
	return c.Conn().NewStream(ctx, desc, method, opts...)
}

// change calls do to modify the configuration. Terraform applies changes concurrently and does not know all
// their dependencies: for example, a route with an identity provider needs Settings. So a rejected change is
// retried after each other change in this run.
func (m *mesh) change(ctx context.Context, do func() error) error {
	m.applying.Store(true)
	return m.retry(ctx, fault.Invalid, do)
}

// retry calls do until it stops failing with an error of kind refused. Before each retry, it waits for
// another change in this run to succeed, and gives up if none does within retryWait.
func (m *mesh) retry(ctx context.Context, refused fault.Kind, do func() error) error {
	for {
		next := m.nextChange(false)
		err := do()
		if err == nil {
			m.nextChange(true)
		}
		if !fault.Is(err, refused) {
			return err
		}
		select {
		case <-next:
		case <-time.After(retryWait):
			return err
		case <-ctx.Done():
			return err
		}
	}
}

// isPlanning reports whether Terraform is computing the plan that the user reviews. Terraform plans each
// resource again right before applying it, when a dry run would only repeat the warnings.
func (m *mesh) isPlanning() bool { return m != nil && !m.applying.Load() }

// nextChange returns a channel that is closed when this run next changes the configuration. Passing now as
// true announces such a change, which closes the channel and wakes all waiters.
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

func errUnknownProfile() error {
	return fault.New(fault.Unavailable, "the provider's profile is not known yet: create the mesh first, "+
		"with terraform apply -target")
}

// loadProfile reads the provider's profile, which identifies the mesh even if no node answers.
func (m *mesh) loadProfile() (*profile.Profile, error) {
	switch {
	case m == nil || m.unknown:
		return nil, errUnknownProfile()
	case m.json != "":
		return profile.Parse([]byte(m.json))
	}
	return profile.Load(m.ref)
}

func (m *mesh) connect() (*client.Client, error) {
	if m == nil || m.unknown {
		return nil, errUnknownProfile()
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	if m.client != nil {
		return m.client, nil
	}

	var err error
	if m.json == "" {
		m.client, err = client.Dial(m.ref)
	} else if m.client, err = client.DialJSON([]byte(m.json)); err != nil {
		err = fmt.Errorf("%s: %w", profileJSON, err)
	}

	if fault.Is(err, fault.Unauthenticated) && !profile.SessionEnded(err) {
		err = fmt.Errorf("%w. Ask another administrator for a new profile (iapmesh issue admin)", err)
	}
	return m.client, err
}

// stoppedMeshAdvice is for a configuration that also deploys the nodes. The failed refresh would otherwise
// block the apply that repairs them.
const stoppedMeshAdvice = `If the nodes are stopped and this configuration deploys them, first apply only ` +
	`the module with the nodes. For a hosts module named "mesh", run:

  terraform apply -target=module.mesh -replace=module.mesh.terraform_data.rollout

Replacing the rollout starts the stopped nodes. For other modules, omit -replace.

To destroy a mesh that will not start again, first remove its iapmesh resources with terraform state rm.`

// refreshError describes the error of a refresh, with advice if the mesh does not answer.
func (m *mesh) refreshError(err error) string {
	if fault.Is(err, fault.Unavailable) && m != nil && !m.unknown {
		return err.Error() + "\n\n" + stoppedMeshAdvice
	}
	return err.Error()
}

// expiryWarning returns a renewal reminder if the profile expires soon, and "" otherwise.
func expiryWarning(c *client.Client) string {
	name, expires := c.Admin()
	if c.ShortLived() || time.Until(expires) > renewBefore {
		return ""
	}
	return fmt.Sprintf("The certificate of administrator %s expires at %s. Renew it before then: "+
		"iapmesh renew admin",
		name, phrase.Time(expires))
}
