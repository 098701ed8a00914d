package controller

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"github.com/iapmesh/iapmesh/cmd/iapmesh-ingress/internal/translate"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// reportBudget limits how long one sync writes to Kubernetes, so that a backlog of status updates does not
// delay a change that removes access.
const reportBudget = 2 * time.Second

// errStatus marks a failure to update an Ingress's status. The routes are unaffected.
var errStatus = errors.New("update the status")

type address = networkingv1.IngressLoadBalancerIngress

// reporter writes the status and Events of Ingresses. An Ingress gets its address when it is first in force,
// and keeps it for as long as it has routes, because external-dns deletes the DNS records of an Ingress
// without an address. Only Events report problems.
type reporter struct {
	Config
	reports   map[string]*report // by namespace/name
	leftovers map[string]bool    // deleted Ingresses whose remaining routes have been logged
}

// report is the reporter's state for one Ingress.
type report struct {
	ingress  *networkingv1.Ingress // the latest version
	visited  time.Time             // when the Ingress was last visited or first seen
	outdated bool                  // whether the Ingress or its routes changed since the last report
	compared bool                  // whether the last report compared the Ingress with its routes in the mesh
	findings []*iapmeshv1.Finding  // from the last commit
	warning  event                 // the last Warning; zero if the Ingress is in force
	ignored  []event               // the last Warnings about parts that have no effect
}

func newReporter(config Config) *reporter { return &reporter{Config: config} }

// track records which Ingresses were created, edited or deleted since the last sync.
func (r *reporter) track(ingresses []*networkingv1.Ingress) {
	current := make(map[string]*report, len(ingresses))
	for _, ing := range ingresses {
		rep := r.reports[translate.Key(ing)]
		if rep == nil || rep.ingress.UID != ing.UID {
			// At startup, do not mark the report as outdated, because an earlier process may already have reported
			// the Ingress.
			rep = &report{outdated: r.reports != nil, visited: time.Now()}
		} else if rep.ingress.Generation != ing.Generation ||
			!maps.Equal(rep.ingress.Annotations, ing.Annotations) {
			rep.outdated = true
		}

		rep.ingress = ing
		current[translate.Key(ing)] = rep
	}
	r.reports = current
}

func (r *reporter) noteCommit(change *translate.Change, findings []*iapmeshv1.Finding) {
	if rep := r.reports[change.Key]; rep != nil {
		rep.outdated, rep.findings = true, findings
	}
}

// reportResults updates the status and Events of the Ingresses after a plan has been committed. proxies is
// the proxies' Service, or nil if it does not exist.
func (r *reporter) reportResults(
	ctx context.Context, results []translate.Result, rollout *iapmeshv1.Rollout, proxies *corev1.Service,
) error {
	r.logLeftovers(results)

	byKey := map[string]*translate.Result{}
	for i, result := range results {
		if result.Ingress != nil {
			byKey[result.Key] = &results[i]
		}
	}

	return r.forEach(ctx, func(key string, rep *report) error {
		result := byKey[key]
		if result.Problem != nil {
			rep.compared = true
			return r.warn(ctx, rep, problemEvent(result), keptAddresses(result, proxies))
		}
		if !rollout.Complete {
			return nil
		}
		if proxies == nil {
			return fmt.Errorf("the Service %s from --publish-service does not exist", r.PublishService)
		}

		// Always report a warning the first time that the Ingress is compared with its routes. An edit that only
		// adds a header that the routes omit causes no commit, and may have been made before this process
		// started.
		if !rep.compared && result.Warning != "" {
			rep.outdated = true
		}

		rep.compared = true
		addresses := latestAddresses(rep.ingress, proxies)
		version, err := r.setAddresses(ctx, rep.ingress, addresses)
		if err != nil {
			return err
		}

		if rep.outdated || rep.warning != (event{}) || version != rep.ingress.ResourceVersion {
			for _, e := range r.publishedEvents(result, rollout, rep.findings, len(addresses) > 0) {
				r.emit(ctx, rep.ingress, version, e)
			}
			*rep = report{ingress: rep.ingress, compared: true}
		}
		r.reportIgnored(ctx, rep, version, ignoredEvents(result))
		return nil
	})
}

// keptAddresses returns the addresses that an Ingress with a problem keeps. An Ingress whose routes have
// failed closed keeps its addresses, because its host must be reachable as soon as the Ingress is corrected.
func keptAddresses(result *translate.Result, proxies *corev1.Service) []address {
	if len(result.Stored) == 0 || len(result.Ingress.Status.LoadBalancer.Ingress) == 0 {
		return nil
	}
	return latestAddresses(result.Ingress, proxies)
}

// latestAddresses returns the addresses of the proxies. While they have none, for example because their load
// balancer's controller is restarting, an Ingress keeps its current addresses.
func latestAddresses(ing *networkingv1.Ingress, proxies *corev1.Service) []address {
	if addresses := addressesOf(proxies); len(addresses) > 0 {
		return addresses
	}
	return ing.Status.LoadBalancer.Ingress
}

// reportIgnored emits Warnings about a published Ingress, and repeats them before they expire.
func (r *reporter) reportIgnored(ctx context.Context, rep *report, version string, warnings []event) {
	var stored []event
	for _, e := range warnings {
		if slices.Contains(rep.ignored, e) || r.emit(ctx, rep.ingress, version, e) {
			stored = append(stored, e)
		}
	}
	rep.ignored = stored
}

// reportFailure emits a Warning on every Ingress that is not known to be in force. It leaves their addresses
// unchanged, because their routes may still be serving traffic.
func (r *reporter) reportFailure(ctx context.Context, err error) {
	_ = r.forEach(ctx, func(_ string, rep *report) error { // the failed sync is retried anyway
		// Skip Ingresses known to be current. An Ingress that was never compared may have been edited while the
		// controller was down.
		if rep.compared && !rep.outdated {
			return nil
		}

		rep.compared = false
		return r.warn(ctx, rep, notSyncedEvent(err), rep.ingress.Status.LoadBalancer.Ingress)
	})
}

// forEach visits the Ingresses until reportBudget is used up, and returns the last failure. It starts with
// the Ingresses that have waited longest, so a slow API server or a stream of changes cannot starve an
// Ingress.
func (r *reporter) forEach(ctx context.Context, visit func(key string, rep *report) error) (failure error) {
	deadline := time.Now().Add(reportBudget)
	byWait := func(a, b *report) int { return a.visited.Compare(b.visited) }

	for _, rep := range slices.SortedFunc(maps.Values(r.reports), byWait) {
		if ctx.Err() != nil || time.Now().After(deadline) {
			return cmp.Or(failure, errInProgress)
		}

		key := translate.Key(rep.ingress)
		if err := visit(key, rep); err != nil && !superseded(err) {
			failure = fmt.Errorf("%w of the Ingress %s: %w", errStatus, key, err)
		}
		rep.visited = time.Now()
	}
	return failure
}

// superseded reports whether a write failed because the Ingress has changed, which causes another sync.
func superseded(err error) bool { return apierrors.IsConflict(err) || apierrors.IsNotFound(err) }

// warn sets an Ingress's addresses, and emits a Warning unless it duplicates the previous Warning.
func (r *reporter) warn(ctx context.Context, rep *report, warning event, addresses []address) error {
	version, err := r.setAddresses(ctx, rep.ingress, addresses)
	if superseded(err) || !rep.outdated && warning.repeats(rep.warning) {
		return err
	}

	r.Log.Warn("an Ingress is not in force", "ingress", translate.Key(rep.ingress), "reason", warning.reason,
		"detail", warning.message)
	if r.emit(ctx, rep.ingress, cmp.Or(version, rep.ingress.ResourceVersion), warning) {
		rep.outdated, rep.warning = false, warning
	}
	return err
}

// setAddresses updates the status if it differs, and returns the resulting resource version.
func (r *reporter) setAddresses(
	ctx context.Context, ing *networkingv1.Ingress, want []address,
) (string, error) {
	same := func(a, b address) bool { return a.IP == b.IP && a.Hostname == b.Hostname }
	if slices.EqualFunc(ing.Status.LoadBalancer.Ingress, want, same) {
		return ing.ResourceVersion, nil
	}
	return r.Cluster.SetAddresses(ctx, ing, want)
}

// logLeftovers logs a warning once for each deleted Ingress that still has routes. It skips Ingresses that
// belong to another cluster.
func (r *reporter) logLeftovers(results []translate.Result) {
	current := map[string]bool{}
	for _, result := range results {
		if result.Ingress != nil || errors.As(result.Problem, new(*translate.WriterConflictError)) {
			continue
		}

		current[result.Key] = true
		if !r.leftovers[result.Key] {
			r.Log.Warn("cannot delete the routes of a deleted Ingress", "ingress", result.Key,
				"still_open", result.OpenRoutes(), "refusal", translate.Describe(result.Problem),
				"remedy", "as an owner, delete the routes and any Policy that refers to them")
		}
	}
	r.leftovers = current
}

// addressesOf returns the addresses at which users reach a Service. It accepts a nil service.
func addressesOf(service *corev1.Service) (addresses []address) {
	if service == nil {
		return nil
	}

	for _, lb := range service.Status.LoadBalancer.Ingress {
		addresses = append(addresses, address{IP: lb.IP, Hostname: lb.Hostname})
	}
	if len(addresses) > 0 {
		return addresses
	}

	ips := service.Spec.ExternalIPs
	if len(ips) == 0 && service.Spec.Type != corev1.ServiceTypeLoadBalancer {
		ips = service.Spec.ClusterIPs
	}
	for _, ip := range ips {
		if ip != corev1.ClusterIPNone {
			addresses = append(addresses, address{IP: ip})
		}
	}
	return addresses
}
