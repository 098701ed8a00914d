// Package kube is the controller's connection to the Kubernetes API. It watches Ingresses and Services, and
// writes only the status of Ingresses and their Events.
//
// It uses client-go's REST client and informers directly. The generated clientset would compile and link
// every API group of Kubernetes.
package kube

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	authenticationv1 "k8s.io/api/authentication/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/rest"
)

const (
	requestTimeout = 10 * time.Second
	tokenSeconds   = int64(600) // the shortest lifetime that Kubernetes grants
)

// Config selects a cluster and its Ingresses. All fields are required.
type Config struct {
	REST           *rest.Config
	IngressClass   string
	ServiceAccount types.NamespacedName // the controller's own service account
}

// Client caches a cluster's Ingresses and Services while [Client.Run] is running.
type Client struct {
	config              Config
	core, networking    rest.Interface
	ingresses, services *watch
	changed             chan struct{}
}

// New returns a client without contacting the cluster.
func New(config Config) (*Client, error) {
	core, err := restClient(config.REST, "/api", corev1.SchemeGroupVersion)
	if err != nil {
		return nil, err
	}
	networking, err := restClient(config.REST, "/apis", networkingv1.SchemeGroupVersion)
	if err != nil {
		return nil, err
	}

	c := &Client{config: config, core: core, networking: networking, changed: make(chan struct{}, 1)}
	c.ingresses = c.newWatch(networking, "ingresses", &networkingv1.Ingress{})
	c.services = c.newWatch(core, "services", &corev1.Service{})
	return c, nil
}

func restClient(base *rest.Config, path string, version schema.GroupVersion) (rest.Interface, error) {
	scheme := runtime.NewScheme()
	groups := runtime.NewSchemeBuilder(corev1.AddToScheme, networkingv1.AddToScheme,
		authenticationv1.AddToScheme)
	if err := groups.AddToScheme(scheme); err != nil {
		return nil, fmt.Errorf("register Kubernetes types: %w", err)
	}

	config := rest.CopyConfig(base)
	config.APIPath, config.GroupVersion = path, &version
	config.NegotiatedSerializer = serializer.NewCodecFactory(scheme).WithoutConversion()
	config.ContentType = runtime.ContentTypeProtobuf
	config.QPS = -1 // no rate limit: the controller sends one request at a time

	client, err := rest.RESTClientFor(config)
	if err != nil {
		return nil, fmt.Errorf("configure the Kubernetes client: %w", err)
	}
	return client, nil
}

// Token requests a new token for the controller's service account.
func (c *Client) Token(ctx context.Context, audience string) (string, error) {
	account := c.config.ServiceAccount
	request := &authenticationv1.TokenRequest{Spec: authenticationv1.TokenRequestSpec{
		Audiences: []string{audience}, ExpirationSeconds: new(tokenSeconds)}}

	err := c.core.Post().Namespace(account.Namespace).Resource("serviceaccounts").Name(account.Name).
		SubResource("token").Timeout(requestTimeout).Body(request).Do(ctx).Into(request)
	if err != nil {
		return "", fmt.Errorf("request a token for the service account %s: %w", account, err)
	}
	return request.Status.Token, nil
}

// SetAddresses replaces the addresses in an Ingress's status, and returns its new resource version. It fails
// with a conflict if the Ingress has changed, because the Ingress may now belong to another controller.
func (c *Client) SetAddresses(
	ctx context.Context, ing *networkingv1.Ingress, addresses []networkingv1.IngressLoadBalancerIngress,
) (string, error) {
	list, err := json.Marshal(addresses)
	if err != nil {
		return "", err
	}
	patch := fmt.Appendf(nil, `{"metadata":{"resourceVersion":%q},"status":{"loadBalancer":{"ingress":%s}}}`,
		ing.ResourceVersion, list)

	var updated networkingv1.Ingress
	err = c.networking.Patch(types.MergePatchType).Namespace(ing.Namespace).Resource("ingresses").Name(ing.Name).
		SubResource("status").Timeout(requestTimeout).Body(patch).Do(ctx).Into(&updated)
	return updated.ResourceVersion, err
}

// CreateEvent stores an Event.
func (c *Client) CreateEvent(ctx context.Context, event *corev1.Event) error {
	return c.core.Post().Namespace(event.Namespace).Resource("events").Timeout(requestTimeout).Body(event).
		Do(ctx).Error()
}
