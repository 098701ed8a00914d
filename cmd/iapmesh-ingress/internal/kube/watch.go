package kube

import (
	"context"
	"fmt"
	"maps"
	"sync"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
	"k8s.io/utils/ptr"

	"github.com/iapmesh/iapmesh/cmd/iapmesh-ingress/internal/translate"
)

// classAnnotation is the predecessor of spec.ingressClassName, which many charts still set.
const classAnnotation = "kubernetes.io/ingress.class"

// ClassOf returns the class of an Ingress, or "" if it names none.
func ClassOf(ing *networkingv1.Ingress) string {
	return ptr.Deref(ing.Spec.IngressClassName, ing.Annotations[classAnnotation])
}

// watch caches all objects of one kind, across all namespaces.
type watch struct {
	api      rest.Interface
	resource string
	store    cache.Store
	informer cache.Controller
}

func (c *Client) newWatch(api rest.Interface, resource string, kind runtime.Object) *watch {
	notify := func(object any) {
		if ing, ok := object.(*networkingv1.Ingress); ok && !c.manages(ing) {
			return
		}
		select {
		case c.changed <- struct{}{}:
		default:
		}
	}

	w := &watch{api: api, resource: resource}
	w.store, w.informer = cache.NewInformerWithOptions(cache.InformerOptions{
		ListerWatcher: cache.NewListWatchFromClient(api, resource, corev1.NamespaceAll, fields.Everything()),
		ObjectType:    kind,
		Transform:     c.trim,
		Handler: cache.ResourceEventHandlerFuncs{
			AddFunc:    notify,
			DeleteFunc: notify,
			UpdateFunc: func(before, after any) {
				notify(before)
				notify(after)
			},
		},
	})
	return w
}

// trim drops the fields that the controller never reads, which make up most of a typical object.
func (c *Client) trim(object any) (any, error) {
	unread := func(key, _ string) bool { return !translate.ReadsAnnotation(key) }

	switch o := object.(type) {
	case *corev1.Service:
		o.ManagedFields, o.Labels = nil, nil
		maps.DeleteFunc(o.Annotations, unread)

	case *networkingv1.Ingress:
		class := ClassOf(o)
		o.ManagedFields, o.Labels, o.Spec.IngressClassName = nil, nil, &class
		maps.DeleteFunc(o.Annotations, unread)
		if !c.manages(o) {
			o.Annotations, o.Spec.Rules = nil, nil
		}
	}
	return object, nil
}

// manages reports whether a trimmed Ingress should have routes. An Ingress that is only waiting for a
// finalizer is treated as deleted.
func (c *Client) manages(ing *networkingv1.Ingress) bool {
	return ptr.Deref(ing.Spec.IngressClassName, "") == c.config.IngressClass && ing.DeletionTimestamp == nil
}

// Run keeps the caches up to date until ctx is canceled.
func (c *Client) Run(ctx context.Context) {
	var wg sync.WaitGroup
	wg.Go(func() { c.ingresses.informer.RunWithContext(ctx) })
	wg.Go(func() { c.services.informer.RunWithContext(ctx) })
	wg.Wait()
}

// Changed returns a channel that receives a value when a Service or one of the controller's Ingresses
// changes.
func (c *Client) Changed() <-chan struct{} { return c.changed }

// Snapshot returns the cached objects, which must not be modified. It fails if a cache is incomplete.
func (c *Client) Snapshot(ctx context.Context) (translate.Cluster, error) {
	for _, w := range []*watch{c.ingresses, c.services} {
		if err := w.check(ctx); err != nil {
			return translate.Cluster{}, fmt.Errorf("list the cluster's %s: %w", w.resource, err)
		}
	}

	cluster := translate.Cluster{Services: map[string]*corev1.Service{}}
	for _, object := range c.ingresses.store.List() {
		if ing := object.(*networkingv1.Ingress); c.manages(ing) {
			cluster.Ingresses = append(cluster.Ingresses, ing)
		}
	}
	for _, object := range c.services.store.List() {
		service := object.(*corev1.Service)
		cluster.Services[translate.Key(service)] = service
	}
	return cluster, nil
}

// check waits for the cache's initial sync. It also requests one object from the API server, because an
// informer keeps serving its cache after losing its connection or its permissions.
func (w *watch) check(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	if err := w.api.Get().Resource(w.resource).Param("limit", "1").Do(ctx).Error(); err != nil {
		return err
	}
	if !cache.WaitForCacheSync(ctx.Done(), w.informer.HasSynced) {
		return fmt.Errorf("the list is still incomplete: %w", ctx.Err())
	}
	return nil
}
