// Package mesh reads and changes a mesh's configuration as a zone editor. It signs in with Kubernetes service
// account tokens, and stores nothing.
package mesh

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/skew"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	readTimeout  = 15 * time.Second
	applyTimeout = time.Minute
	rolloutWait  = 2 * time.Second // short, so that a slow node does not hold up the next change

	editorAdvice = "A Zone must list one of the Service's groups in editors.groups, as service/GROUP"
)

// Config specifies how to sign in to the mesh. All fields are required.
type Config struct {
	Console     string            // host and port
	Transport   http.RoundTripper // used for requests to the console
	TrustDomain string
	Service     string
	// Token returns a new token for each call, because the mesh accepts a token only once.
	Token func(ctx context.Context, audience string) (string, error)
	Log   *slog.Logger
}

// Client is a connection to a mesh. Its other methods require a successful [Client.Read]. It is not safe for
// concurrent use.
type Client struct {
	config     Config
	session    *session
	lastSignIn time.Time
	signInErr  error                   // the result of the last sign-in attempt
	compiled   *resource.Configuration // cached for the next Read
	rollout    *iapmeshv1.Rollout      // rollout tracks the latest change or sign-in. It is nil if unknown.
	writers    writers
}

// New returns a client that signs in when it is first used.
func New(config Config) *Client { return &Client{config: config} }

// State is a mesh's configuration as an editor sees it.
type State struct {
	Config *resource.Configuration
	Hashes map[string][]byte // resource hashes by kind/name, for ApplyRequest.base
	Zones  []string          // the zones that the Service may edit

	// OtherWriters maps the name of an Ingress's route to the Service that last applied it. It includes only
	// other Services that are still editors of the route's zone.
	OtherWriters map[string]string
}

// Read returns the current configuration. It fails if the Service is an owner or is not an editor of any
// zone.
func (c *Client) Read(ctx context.Context) (State, error) {
	if err := c.ensureSession(ctx); err != nil {
		return State{}, err
	}

	state, err := c.readConfiguration(ctx)
	if err != nil {
		return State{}, err
	}

	state.OtherWriters, err = c.writers.others(ctx, c.session, state, c.config.Service)
	if err != nil {
		c.noteFailure(err)
		return State{}, err
	}
	return state, nil
}

func (c *Client) readConfiguration(ctx context.Context) (State, error) {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	stored, err := profile.Unary(ctx, c.session.nodes, iapmeshv1.ConfigServiceClient.GetResources, nil)
	if fault.Is(err, fault.Denied) {
		err = fmt.Errorf("%w. %s", err, editorAdvice)
	}
	if err != nil {
		c.noteFailure(err)
		return State{}, fmt.Errorf("read the configuration: %w", err)
	}

	zones, err := c.zones(ctx)
	if err != nil {
		return State{}, err
	}
	if err := c.compile(stored.Resources); err != nil {
		return State{}, err
	}
	return State{Config: c.compiled, Hashes: stored.Hashes, Zones: zones}, nil
}

// zones returns the zones that the session may edit. It queries the mesh on each call, because permissions
// can change at any time.
func (c *Client) zones(ctx context.Context) ([]string, error) {
	admins, err := profile.Unary(ctx, c.session.nodes, iapmeshv1.AdminServiceClient.ListAdmins, nil)
	if err != nil {
		c.noteFailure(err)
		return nil, fmt.Errorf("read the role of Service/%s: %w", c.config.Service, err)
	}

	i := slices.IndexFunc(admins.Sessions, func(s *iapmeshv1.AdminSession) bool { return s.Id == c.session.id })
	switch {
	case i >= 0 && admins.Sessions[i].Role == iapmeshv1.AdminRole_ADMIN_ROLE_OWNER:
		return nil, fault.New(fault.Denied, "the controller refuses to run as an owner, because no zone would "+
			"limit it: remove the groups of Service/%s from console.owners. %s", c.config.Service, editorAdvice)
	case i < 0 || len(admins.Sessions[i].Zones) == 0:
		return nil, fault.New(fault.Denied, "Service/%s is not an editor of any zone. %s", c.config.Service,
			editorAdvice)
	}
	return admins.Sessions[i].Zones, nil
}

// compile updates c.compiled, decoding only the resources that have changed. It tolerates unknown fields from
// a newer mesh.
func (c *Client) compile(stored []*iapmeshv1.Resource) error {
	var all skew.Resources
	for _, r := range stored {
		ref := resource.Ref{Kind: r.Kind, Name: r.Name}
		if c.compiled != nil && c.compiled.Document(ref).Hash == resource.HashOf(ref, r.Spec) {
			all.Add(c.compiled.Document(ref), nil)
		} else {
			all.Add(skew.Decode(r))
		}
	}

	config, err := all.Compile(c.compiled, skew.Regions(nil, all.Docs))
	if err != nil {
		return fmt.Errorf("compile the configuration: %w", err)
	}
	// If the stored rules are too new for this version to read, the compiled configuration is empty.
	if all.Gaps.Hide() {
		return fault.New(fault.Invalid, "%s. %s", all.Gaps, skew.Advice)
	}

	c.compiled = config
	return nil
}

// RefusedError indicates that the mesh rejected the content of a change, so retrying would not help.
type RefusedError struct{ Reason error }

func (e *RefusedError) Error() string { return e.Reason.Error() }

// Apply commits a change, and returns the leader's warnings.
func (c *Client) Apply(ctx context.Context, req *iapmeshv1.ApplyRequest) ([]*iapmeshv1.Finding, error) {
	ctx, cancel := context.WithTimeout(ctx, applyTimeout)
	defer cancel()

	resp, err := profile.Unary(ctx, c.session.nodes, iapmeshv1.ConfigServiceClient.Apply, req)
	if err != nil {
		if c.isRefusal(ctx, req, err) {
			return nil, &RefusedError{err}
		}
		c.noteFailure(err)
		c.rollout = nil // The change may have been committed even though the response was lost.
		return nil, fmt.Errorf("apply routes: %w", err)
	}

	c.rollout = resp.Rollout
	return resp.Findings, nil
}

// isRefusal distinguishes a bad change from a mesh that accepts no changes, for example because its audit log
// is full. Such a mesh still accepts a dry run of a good change.
func (c *Client) isRefusal(ctx context.Context, req *iapmeshv1.ApplyRequest, err error) bool {
	switch fault.CodeOf(err) {
	case diag.ErrorZoneBounds:
		return true
	case diag.ErrorResourceChanged, diag.ErrorRestoreUnconfirmed:
		return false
	}

	switch kind := fault.KindOf(err); kind {
	case fault.Invalid, fault.NotFound:
		return true
	case fault.Conflict, fault.Exhausted:
		dryRun := proto.CloneOf(req)
		dryRun.DryRun = true
		_, err := profile.Unary(ctx, c.session.nodes, iapmeshv1.ConfigServiceClient.Apply, dryRun)
		return fault.Is(err, kind)
	default:
		return false
	}
}

// Rollout waits briefly for the nodes to apply the client's changes. The result may still be incomplete.
func (c *Client) Rollout(ctx context.Context) (*iapmeshv1.Rollout, error) {
	if c.rollout == nil { // an editor learns the current revision only by signing in
		if err := c.signIn(ctx); err != nil {
			return nil, err
		}
	}
	if c.rollout.Complete {
		return c.rollout, nil
	}

	ctx, cancel := context.WithTimeout(ctx, rolloutWait)
	defer cancel()
	err := c.session.nodes.Call(ctx, c.watchRollout)
	if err != nil && !fault.Is(err, fault.Unavailable) {
		c.noteFailure(err)
		return nil, fmt.Errorf("follow the rollout: %w", err)
	}
	return c.rollout, nil
}

func (c *Client) watchRollout(
	ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption,
) error {
	stream, err := iapmeshv1.NewClusterServiceClient(conn).WatchRollout(ctx,
		&iapmeshv1.WatchRolloutRequest{Revision: c.rollout.Revision, Summary: true}, opts...)
	if err != nil {
		return err
	}

	for {
		resp, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		c.rollout = resp.Rollout
	}
}
