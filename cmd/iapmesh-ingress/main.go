// Command iapmesh-ingress is a Kubernetes Ingress controller. It publishes Ingresses as routes of a mesh, and
// is not involved in serving requests. See docs/ingress-controller.md.
//
// It is a separate module, so that nodes neither compile nor link Kubernetes' libraries.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"k8s.io/klog/v2"

	"github.com/iapmesh/iapmesh/cmd/iapmesh-ingress/internal/controller"
	"github.com/iapmesh/iapmesh/cmd/iapmesh-ingress/internal/kube"
	"github.com/iapmesh/iapmesh/cmd/iapmesh-ingress/internal/mesh"
	"github.com/iapmesh/iapmesh/internal/version"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	code := run(ctx, os.Args[1:], os.Stdout, os.Stderr)
	stop()
	os.Exit(code)
}

func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	if len(args) > 0 && args[0] == "check" {
		return check(args[1:], os.Stdin, stdout, stderr)
	}

	var o options
	flags := o.flags()
	flags.SetOutput(io.Discard)

	err := flags.Parse(args)
	switch {
	case err != nil:
	case o.help:
		fmt.Fprint(stdout, usage, flags.FlagUsagesWrapped(110))
		return 0
	case o.version:
		fmt.Fprintln(stdout, "iapmesh-ingress", version.Current().Version)
		return 0
	case flags.NArg() > 0:
		err = fmt.Errorf("unexpected argument %q", flags.Arg(0))
	default:
		err = o.validate()
	}
	if err != nil {
		fmt.Fprintf(stderr, "%v\nRun \"iapmesh-ingress --help\" for usage.\n", err)
		return 2
	}

	log := slog.New(slog.NewJSONHandler(stderr, nil))
	klog.SetSlogLogger(log)
	if err := serve(ctx, &o, log); err != nil {
		log.Error("the Ingress controller has stopped", "error", err)
		return 1
	}
	return 0
}

// serve runs the controller until ctx is canceled.
func serve(ctx context.Context, o *options, log *slog.Logger) error {
	rest, err := o.restConfig()
	if err != nil {
		return fmt.Errorf("load the Kubernetes credentials: %w", err)
	}
	rest.UserAgent = "iapmesh-ingress/" + version.Current().Version
	cluster, err := kube.New(kube.Config{REST: rest, IngressClass: o.ingressClass,
		ServiceAccount: objectName(o.serviceAccount)})
	if err != nil {
		return err
	}

	transport, err := o.consoleTransport()
	if err != nil {
		return err
	}
	editor := mesh.New(mesh.Config{Console: o.console, Transport: transport, TrustDomain: o.trustDomain,
		Service: o.service, Token: cluster.Token, Log: log})
	defer editor.Close()

	registry := prometheus.NewRegistry()
	registry.MustRegister(collectors.NewGoCollector(),
		collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	c := controller.New(controller.Config{Cluster: cluster, Mesh: editor, Log: log, Metrics: registry,
		Region: o.region, ClusterDomain: o.clusterDomain, PublishService: o.publishService})

	listener, err := net.Listen("tcp", o.listen)
	if err != nil {
		return fmt.Errorf("--listen: %w", err)
	}
	log.Info("Ingress controller started", "version", version.Current().Version, "class", o.ingressClass,
		"listen", listener.Addr().String())

	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	wg.Go(func() { cluster.Run(ctx) })
	wg.Go(func() { c.Run(ctx) })
	return serveOps(ctx, listener, registry, c.Ready)
}

// serveOps serves metrics and health probes until ctx is canceled.
func serveOps(
	ctx context.Context, listener net.Listener, metrics prometheus.Gatherer, ready func() error,
) error {
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(metrics, promhttp.HandlerOpts{}))
	mux.HandleFunc("GET /healthz", func(w http.ResponseWriter, _ *http.Request) { fmt.Fprintln(w, "ok") })
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, _ *http.Request) {
		if err := ready(); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
			return
		}
		fmt.Fprintln(w, "ok")
	})

	server := &http.Server{Handler: mux, ReadHeaderTimeout: 10 * time.Second, IdleTimeout: 2 * time.Minute}
	context.AfterFunc(ctx, func() { server.Close() })
	if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("serve metrics: %w", err)
	}
	return nil
}
