package mesh

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	pollEvery = 40 * time.Millisecond
	tryWithin = 5 * time.Second
)

// bringUp waits for the nodes, configures the mesh if it is new, and returns once every region is serving.
func (m *Mesh) bringUp(ctx context.Context) error {
	// Poll the port directly, because gRPC would back off for too long.
	if err := m.poll(ctx, "the first node listens", m.listens); err != nil {
		return err
	}
	if err := m.poll(ctx, "all nodes join", m.allNodesReport); err != nil {
		return err
	}

	m.progress("Configuring the mesh")
	if err := m.configure(ctx); err != nil {
		return err
	}
	if err := m.keepBootstrapKey(ctx); err != nil {
		return err
	}

	m.progress("Waiting for every region to be ready")
	all, ctx := errgroup.WithContext(ctx)
	all.Go(func() error { return m.poll(ctx, "three control nodes are voters", m.allControlNodesVote) })
	for i, region := range regions {
		all.Go(func() error {
			if err := m.poll(ctx, region+" is ready",
				func(ctx context.Context) error { return m.nodeReady(ctx, i) }); err != nil {
				return err
			}
			return m.poll(ctx, region+" redirects to the sign-in form",
				func(ctx context.Context) error { return m.signInForm(ctx, i) })
		})
	}
	return all.Wait()
}

// poll calls try until it succeeds, a node exits, or ctx expires. On timeout, it returns the last attempt's
// error.
func (m *Mesh) poll(ctx context.Context, what string, try func(context.Context) error) (err error) {
	for range wait.NowAndTicks(ctx, pollEvery) {
		if err := m.died(); err != nil {
			return err
		}
		once, cancel := context.WithTimeout(ctx, tryWithin)
		err = try(once)
		cancel()
		if err == nil {
			return nil
		}
	}
	return fmt.Errorf("wait until %s: %w", what, err)
}

func (m *Mesh) listens(ctx context.Context) error {
	conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", local(m.ports.api(0)))
	if err != nil {
		return err
	}
	return conn.Close()
}

func (m *Mesh) status(ctx context.Context) (*iapmeshv1.Status, error) {
	resp, err := profile.Unary(ctx, m.api, iapmeshv1.ClusterServiceClient.GetStatus, nil)
	return resp.GetStatus(), err
}

// allNodesReport returns an error unless each region's node is active and reporting to the leader.
func (m *Mesh) allNodesReport(ctx context.Context) error {
	status, err := m.status(ctx)
	if err != nil {
		return err
	}
	for i, region := range regions {
		n := m.nodeOf(status, i)
		if n == nil {
			return fault.New(fault.Unavailable, "the node in %s has not joined", region)
		}
		if !n.Live || n.Node.State != iapmeshv1.NodeState_NODE_STATE_ACTIVE {
			return fault.New(fault.Unavailable, "the node in %s is %s (live: %v)", region, n.Node.State, n.Live)
		}
	}
	return nil
}

func (m *Mesh) allControlNodesVote(ctx context.Context) error {
	status, err := m.status(ctx)
	if err != nil || status.Engine.GetName() == "etcd" { // with etcd, nodes are not voters
		return err
	}
	for i, region := range regions {
		if n := m.nodeOf(status, i); n == nil || !n.Voter {
			return fault.New(fault.Unavailable, "the control node in %s is not a voter yet", region)
		}
	}
	return nil
}

// nodeOf returns the status of the node that this process started for region i, ignoring nodes added later.
func (m *Mesh) nodeOf(s *iapmeshv1.Status, i int) *iapmeshv1.NodeStatus {
	for _, n := range s.GetNodes() {
		if n.GetNode().GetAddresses().GetMesh() == local(m.ports.api(i)) {
			return n
		}
	}
	return nil
}

// configure applies mesh.yaml to a mesh that has no configuration, and waits until every node serves it.
func (m *Mesh) configure(ctx context.Context) error {
	text, err := m.writeMeshFile()
	if err == nil {
		err = m.writeSamples()
	}
	if err != nil {
		return err
	}

	var configured bool
	err = m.poll(ctx, "the configuration can be read", func(ctx context.Context) error {
		r, err := profile.Unary(ctx, m.api, iapmeshv1.ConfigServiceClient.GetResources, nil)
		configured = len(r.GetResources()) > 0
		return err
	})
	if err != nil || configured {
		return err
	}

	docs, err := resource.Parse(m.path(meshFile), text)
	if err != nil {
		return err
	}

	apply := &iapmeshv1.ApplyRequest{}
	for _, d := range docs {
		ref := d.Ref()
		apply.Resources = append(apply.Resources, &iapmeshv1.Resource{Kind: ref.Kind, Name: ref.Name, Spec: d.JSON,
			Source: d.Source})
	}

	_, err = iapmeshv1.NewConfigServiceClient(m.leader("set the provider's client secret")).SetSecret(ctx,
		&iapmeshv1.SetSecretRequest{Name: secretName, Value: []byte(m.kept.ClientSecret)})
	if err != nil {
		return err
	}

	applied, err := iapmeshv1.NewConfigServiceClient(m.leader("apply mesh.yaml")).Apply(ctx, apply)
	if err != nil {
		return err
	}

	return m.poll(ctx, "every region serves mesh.yaml",
		func(ctx context.Context) error { return m.awaitRollout(ctx, applied.GetRollout().GetRevision()) })
}

// leader returns a connection that sends each call through m.write, which retries it. what describes the call
// in errors.
func (m *Mesh) leader(what string) rpc.Conn {
	return func(ctx context.Context, call rpc.Func) error { return m.write(ctx, what, call) }
}

// write retries a call while there is no leader or a concurrent write conflicts with it, so the call must be
// idempotent. Any other result is final.
func (m *Mesh) write(ctx context.Context, what string, call profile.Func) error {
	var final error
	err := m.poll(ctx, what, func(ctx context.Context) error {
		err := m.api.Call(ctx, call)
		if fault.Is(err, fault.Unavailable) || fault.Is(err, fault.Conflict) {
			return err
		}
		final = err
		return nil
	})
	if err == nil {
		err = final
	}
	if err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	return nil
}

// awaitRollout waits until every live node serves the given revision.
func (m *Mesh) awaitRollout(ctx context.Context, at *iapmeshv1.Revision) error {
	return m.api.Call(ctx, func(ctx context.Context, c grpc.ClientConnInterface, opts ...grpc.CallOption) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		stream, err := iapmeshv1.NewClusterServiceClient(c).WatchRollout(ctx,
			&iapmeshv1.WatchRolloutRequest{Revision: at}, opts...)
		if err != nil {
			return err
		}

		for {
			r, err := stream.Recv()
			if err != nil {
				return err
			}
			if r.GetRollout().GetComplete() {
				return nil
			}
		}
	})
}

// nodeReady checks /readyz on a node's ops listener.
func (m *Mesh) nodeReady(ctx context.Context, i int) error {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+local(m.ports.ops(i))+"/readyz", nil)
	if err != nil {
		return err
	}
	answer, err := m.plain.Do(r)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	why, err := io.ReadAll(io.LimitReader(answer.Body, 4096))
	if err != nil {
		return err
	}
	if answer.StatusCode != http.StatusOK {
		return fault.New(fault.Unavailable, "/readyz: %s", strings.TrimSpace(string(why)))
	}
	return nil
}

// signInForm checks that a browser without a session is redirected from the echo application to the
// provider's sign-in form.
func (m *Mesh) signInForm(ctx context.Context, i int) error {
	browser := dev.NewBrowser(dev.Config{CA: m.authority.Pool()})
	defer browser.Client.CloseIdleConnections()
	page, err := browser.Get(ctx, fmt.Sprintf("https://%s:%d/", EchoHost, m.ports.proxy(i)))
	if err != nil {
		return err
	}
	defer page.Body.Close()
	if page.StatusCode != http.StatusOK || !strings.HasPrefix(page.Request.URL.String(), m.idpURL()) {
		return fault.New(fault.Unavailable, "the browser ended up at %s with status %d", page.Request.URL.Host,
			page.StatusCode)
	}
	return nil
}
