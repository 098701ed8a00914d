// Package controller keeps a mesh's routes in sync with a cluster's Ingresses, and reports the result on each
// Ingress.
//
// Every sync compares the whole cluster with the stored routes, and writes only the differences. The
// controller therefore needs no finalizers or state of its own, and a restart causes no change.
package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"

	"github.com/iapmesh/iapmesh/cmd/iapmesh-ingress/internal/mesh"
	"github.com/iapmesh/iapmesh/cmd/iapmesh-ingress/internal/translate"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// debounce is the delay between a change and its sync. It lets Helm create both a Service and its Ingress
	// before the controller examines either.
	debounce = time.Second
	// resync is the interval of periodic syncs, which detect changes in the mesh, such as a manual edit or a
	// restore.
	resync = 30 * time.Second

	// slowRollout is how long a rollout may take before the sync fails. It exceeds the time that the leader
	// waits for an unresponsive node.
	slowRollout = 30 * time.Second
)

// errInProgress indicates that a sync is unfinished and has yielded so that newer changes are handled first.
var errInProgress = errors.New("the sync is in progress")

// Cluster is the controller's interface to Kubernetes. Package kube documents the methods.
type Cluster interface {
	Changed() <-chan struct{}
	Snapshot(context.Context) (translate.Cluster, error)
	SetAddresses(
		context.Context, *networkingv1.Ingress, []networkingv1.IngressLoadBalancerIngress,
	) (string, error)
	CreateEvent(context.Context, *corev1.Event) error
}

// Mesh is the controller's interface to the mesh. Package mesh documents the methods.
type Mesh interface {
	Read(context.Context) (mesh.State, error)
	Apply(context.Context, *iapmeshv1.ApplyRequest) ([]*iapmeshv1.Finding, error)
	Rollout(context.Context) (*iapmeshv1.Rollout, error)
}

// Config holds a controller's dependencies and settings. All fields are required.
type Config struct {
	Cluster Cluster
	Mesh    Mesh
	Log     *slog.Logger
	Metrics prometheus.Registerer

	Region         string // the region of this cluster's proxies
	ClusterDomain  string // without a trailing dot
	PublishService string // namespace/name of the proxies' Service
}

// Controller publishes Ingresses while [Controller.Run] is running.
type Controller struct {
	config     Config
	metrics    *metrics
	reconciler *reconciler
	reporter   *reporter

	waitingSince time.Time             // start of the wait for a rollout; zero if none is pending
	lastSync     atomic.Pointer[error] // nil until the first sync finishes
	conflict     atomic.Pointer[error] // the last plan's conflict with another editor, or nil
}

// New returns a controller and registers its metrics.
func New(config Config) *Controller {
	metrics, reporter := newMetrics(config.Metrics), newReporter(config)
	return &Controller{config: config, metrics: metrics, reporter: reporter,
		reconciler: &reconciler{Config: config, applies: metrics.applies, committed: reporter.noteCommit}}
}

// Ready returns nil if the last sync succeeded, and found no conflict with another controller.
func (c *Controller) Ready() error {
	last, conflict := c.lastSync.Load(), c.conflict.Load()
	switch {
	case last == nil:
		return errors.New("the first sync has not finished")
	case *last == nil && conflict != nil:
		return *conflict
	}
	return *last
}

// Run syncs after each change and at regular intervals, until ctx is canceled.
func (c *Controller) Run(ctx context.Context) {
	var backoff time.Duration
	for {
		err := c.sync(ctx)
		if ctx.Err() != nil {
			return
		}

		switch {
		case errors.Is(err, errInProgress):
			c.wait(ctx, 0)
		case err != nil:
			c.config.Log.Error("cannot sync Ingresses with the mesh", "error", err)
			c.lastSync.Store(&err)
			c.wait(ctx, backoff)
			backoff = min(2*backoff+debounce, resync)
		default:
			c.metrics.lastSync.SetToCurrentTime()
			c.lastSync.Store(&err)
			c.wait(ctx, resync-debounce)
			backoff = 0
		}
	}
}

// wait waits for a change or the timeout, and then for the debounce interval.
func (c *Controller) wait(ctx context.Context, timeout time.Duration) {
	select {
	case <-c.config.Cluster.Changed():
	case <-time.After(timeout):
	case <-ctx.Done():
	}

	for quiet := time.After(debounce); ; {
		select {
		case <-c.config.Cluster.Changed(): // the next sync picks up this change
		case <-quiet:
			return
		case <-ctx.Done():
			return
		}
	}
}

func (c *Controller) sync(ctx context.Context) error {
	cluster, err := c.config.Cluster.Snapshot(ctx)
	if err != nil {
		return err
	}
	c.metrics.ingresses.Set(float64(len(cluster.Ingresses)))
	c.reporter.track(cluster.Ingresses)

	err = c.publish(ctx, cluster)

	// Do not report the first failure. It is retried immediately, and is usually just a leader election or an
	// expired session.
	last := c.lastSync.Load()
	failedBefore := last != nil && *last != nil
	if err != nil && failedBefore && !errors.Is(err, errInProgress) && !errors.Is(err, errStatus) {
		c.reporter.reportFailure(ctx, err)
	}
	return err
}

// publish applies the cluster's routes to the mesh. It returns nil once they are in force and the results
// have been reported.
func (c *Controller) publish(ctx context.Context, cluster translate.Cluster) error {
	results, err := c.reconciler.reconcile(ctx, cluster)
	if err != nil {
		return err
	}
	c.metrics.observe(results)
	c.noteConflict(results)

	rollout, err := c.config.Mesh.Rollout(ctx)
	if err != nil {
		return err
	}
	err = c.reporter.reportResults(ctx, results, rollout, cluster.Services[c.config.PublishService])
	return cmp.Or(c.checkRollout(rollout), err)
}

// noteConflict marks the controller as not ready while it is skipping routes that belong to another editor.
// An Event cannot always report the conflict, because the cluster may have no Ingress to attach it to.
func (c *Controller) noteConflict(results []translate.Result) {
	for _, result := range results {
		if conflict, ok := errors.AsType[*translate.WriterConflictError](result.Problem); ok {
			if c.conflict.Swap(new(error(conflict))) == nil {
				c.config.Log.Error("another editor manages routes of this region", "error", conflict)
			}
			return
		}
	}
	c.conflict.Store(nil)
}

// checkRollout returns nil if the rollout is complete. Otherwise it returns errInProgress, or a failure once
// the rollout has taken longer than slowRollout.
func (c *Controller) checkRollout(rollout *iapmeshv1.Rollout) error {
	switch {
	case rollout.Complete:
		c.waitingSince = time.Time{}
		return nil
	case c.waitingSince.IsZero():
		c.waitingSince = time.Now()
	case time.Since(c.waitingSince) > slowRollout:
		return fmt.Errorf("the routes are stored, but only %s", describeRollout(rollout))
	}
	return errInProgress
}
