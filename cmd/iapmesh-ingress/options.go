package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"strings"

	"github.com/spf13/pflag"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"

	"github.com/iapmesh/iapmesh/cmd/internal/userclient"
	"github.com/iapmesh/iapmesh/internal/secretpath"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/pemtext"
)

const usage = `Publish a cluster's Ingresses as routes of an iapmesh mesh.

The controller signs in as a Service with tokens of its service account, and can change only the zones that
name it as an editor. To install it, set ingressController.enabled in the iapmesh Helm chart.

Usage:
  iapmesh-ingress [flags]
  iapmesh-ingress check --zones FILE    list the Ingresses that need an edit before an upgrade or a migration

Example:
  iapmesh-ingress --console console.example.com:8443 --trust-domain mesh.example.com --region eu-west \
    --service-account iapmesh/iapmesh-ingress --publish-service iapmesh/iapmesh

Flags:
`

type options struct {
	console, consoleAddress, consoleCA string
	trustDomain, service, region       string

	kubeconfig, ingressClass, clusterDomain string
	serviceAccount, publishService          string

	listen        string
	version, help bool
}

func (o *options) flags() *pflag.FlagSet {
	f := pflag.NewFlagSet("iapmesh-ingress", pflag.ContinueOnError)
	f.SortFlags = false

	f.StringVar(&o.console, "console", "", "sign in at the console at `HOST:PORT` (required)")
	f.StringVar(&o.consoleAddress, "console-address", "", "connect to `HOST:PORT` instead, but verify the console's name")
	f.StringVar(&o.consoleCA, "console-ca", "", "verify the console with the CAs in `FILE` (default: the system's)")
	f.StringVar(&o.trustDomain, "trust-domain", "", "the mesh's trust `DOMAIN` (required)")
	f.StringVar(&o.service, "service", "ingress", "sign in as the mesh's Service with this `NAME`")
	f.StringVar(&o.region, "region", "", "the `REGION` whose proxies run in this cluster (required)")
	f.StringVar(&o.serviceAccount, "service-account", "", "the controller's own `NAMESPACE/NAME` (required)")
	f.StringVar(&o.publishService, "publish-service", "", "the proxies' Service, as `NAMESPACE/NAME` (required)")
	f.StringVar(&o.ingressClass, "ingress-class", "iapmesh", "publish the Ingresses of this `CLASS`")
	f.StringVar(&o.clusterDomain, "cluster-domain", "cluster.local", "the cluster's DNS `DOMAIN`")
	f.StringVar(&o.kubeconfig, "kubeconfig", "", "use this `FILE` instead of the pod's credentials")
	f.StringVar(&o.listen, "listen", "127.0.0.1:9090", "serve /metrics, /healthz and /readyz at `HOST:PORT`")
	f.BoolVar(&o.version, "version", false, "print the version")
	f.BoolVarP(&o.help, "help", "h", false, "print this help")
	return f
}

// validate normalizes the options, and returns all of their problems.
func (o *options) validate() error {
	var errs []error
	expect := func(ok bool, flag, what string) {
		if !ok {
			errs = append(errs, fmt.Errorf("--%s: expected %s", flag, what))
		}
	}
	isDomain := func(name string) bool { return len(validation.IsDNS1123Subdomain(name)) == 0 }
	isObject := func(text string) bool {
		name := objectName(text)
		return isDomain(name.Namespace) && isDomain(name.Name)
	}

	console, consoleErr := userclient.ParseHost(o.console)
	_, _, addressErr := net.SplitHostPort(o.consoleAddress)
	o.console = console
	o.service = strings.TrimPrefix(o.service, "service/")
	o.clusterDomain = strings.TrimSuffix(o.clusterDomain, ".")

	expect(consoleErr == nil, "console", "a host and port, such as console.example.com:8443")
	expect(o.consoleAddress == "" || addressErr == nil, "console-address", "a host and port")
	expect(o.trustDomain != "", "trust-domain", "the mesh's trust domain, such as mesh.example.com")
	expect(names.Valid("service", o.service) == nil, "service", "the name of a Service in the mesh")
	expect(names.ValidRegion(o.region) == nil, "region", "a region, such as eu-west")
	expect(isObject(o.serviceAccount), "service-account", "NAMESPACE/NAME")
	expect(isObject(o.publishService), "publish-service", "NAMESPACE/NAME")
	expect(isDomain(o.ingressClass), "ingress-class", "the name of an IngressClass")
	expect(isDomain(o.clusterDomain), "cluster-domain", "a domain, such as cluster.local")
	expect(secretpath.Check(o.kubeconfig) == nil, "kubeconfig", "the path of a file, not its contents")
	expect(secretpath.Check(o.consoleCA) == nil, "console-ca", "the path of a file, not its contents")
	return errors.Join(errs...)
}

func objectName(text string) types.NamespacedName {
	namespace, name, _ := strings.Cut(text, "/")
	return types.NamespacedName{Namespace: namespace, Name: name}
}

// restConfig returns the Kubernetes client configuration. It never falls back to the user's current context,
// because a controller connected to the wrong cluster would delete the region's routes.
func (o *options) restConfig() (*rest.Config, error) {
	if o.kubeconfig != "" {
		return clientcmd.BuildConfigFromFlags("", o.kubeconfig)
	}

	config, err := rest.InClusterConfig()
	if errors.Is(err, rest.ErrNotInCluster) {
		return nil, errors.New("--kubeconfig is required outside a pod")
	}
	return config, err
}

func (o *options) consoleTransport() (*http.Transport, error) {
	transport := &http.Transport{
		TLSClientConfig: &tls.Config{MinVersion: tls.VersionTLS12},
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, network, cmp.Or(o.consoleAddress, address))
		},
	}
	if o.consoleAddress == "" {
		transport.Proxy = http.ProxyFromEnvironment
	}
	if o.consoleCA == "" {
		return transport, nil
	}

	roots, err := os.ReadFile(o.consoleCA)
	if err != nil {
		return nil, fmt.Errorf("--console-ca: %w", err)
	}
	transport.TLSClientConfig.RootCAs, err = pemtext.Pool(roots)
	if err != nil {
		return nil, fmt.Errorf("--console-ca %s: %w", o.consoleCA, err)
	}
	return transport, nil
}
