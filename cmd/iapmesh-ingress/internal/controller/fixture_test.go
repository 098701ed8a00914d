package controller_test

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/iapmesh/iapmesh/cmd/iapmesh-ingress/internal/controller"
	"github.com/iapmesh/iapmesh/cmd/iapmesh-ingress/internal/mesh"
	"github.com/iapmesh/iapmesh/cmd/iapmesh-ingress/internal/translate"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	settings = `{kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com}`
	provider = `{kind: IdentityProvider, name: okta, oidc: {issuer: "https://okta.example.com", client_id: mesh}}`
	shopZone = `
kind: Zone
name: shop
editors:
  groups: [service/ingress]
  hosts: ["*.shop.example.com"]
  upstreams: [{region: eu, to: ["*.shop.svc.cluster.local"]}]
  identity_providers: [okta]
`
	routeAnnotation = "iapmesh.dev/route"
)

// fixture is an in-memory cluster and mesh, for sequences that need virtual time or injected faults. The tests in
// e2e use the real ones. A test touches the fixture only while the controller is blocked.
type fixture struct {
	t          *testing.T
	controller *controller.Controller
	stop       func()

	// The test writes turn before time passes, and the controller reads it when it wakes. A timer alone would not
	// order their accesses to the other fields.
	turn atomic.Int64

	ingresses  map[string]*networkingv1.Ingress
	version    int
	changed    chan struct{}
	events     []*corev1.Event
	noBackend  bool   // if true, the Service web is missing
	proxyIP    string // if empty, the proxies' Service is missing
	clusterErr error
	statusErr  map[string]error // by Ingress name
	writeDelay time.Duration

	config      *resource.Configuration
	zones       []string          // the zones that the controller can edit
	others      map[string]string // see mesh.State.OtherWriters
	meshErr     error
	nodeBehind  bool
	beforeApply func(*iapmeshv1.ApplyRequest) error
	findings    []*iapmeshv1.Finding // returned for every commit

	commits, refusals, statusWrites int
}

func simulate(t *testing.T, scenario func(*testing.T, *fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{t: t, ingresses: map[string]*networkingv1.Ingress{}, changed: make(chan struct{}, 1),
			config: must.Get(resource.Compile(nil, nil)), zones: []string{"shop"}, proxyIP: "192.0.2.1"}
		f.store(settings + "\n---\n" + provider + "\n---" + shopZone)
		f.start()
		scenario(t, f)
		f.stop()
	})
}

func (f *fixture) start() {
	f.controller = controller.New(controller.Config{Cluster: f, Mesh: f, Log: slog.New(slog.DiscardHandler),
		Metrics: prometheus.NewRegistry(), Region: "eu", ClusterDomain: "cluster.local", PublishService: "mesh/proxy"})

	ctx, cancel := context.WithCancel(f.t.Context())
	done := make(chan struct{})
	go func() {
		f.controller.Run(ctx)
		close(done)
	}()
	f.stop = func() {
		f.turn.Add(1)
		cancel()
		<-done
	}
	synctest.Wait()
}

// advance advances the fake clock by d, and waits until the controller is idle.
func (f *fixture) advance(d time.Duration) {
	f.turn.Add(1)
	time.Sleep(d)
	synctest.Wait()
}

func (f *fixture) settle() { f.advance(4500 * time.Millisecond) }

// create adds an Ingress for HOST.shop.example.com.
func (f *fixture) create(name, host string) {
	backend := networkingv1.IngressBackend{Service: &networkingv1.IngressServiceBackend{Name: "web",
		Port: networkingv1.ServiceBackendPort{Number: 80}}}
	rule := networkingv1.IngressRule{}
	rule.HTTP = &networkingv1.HTTPIngressRuleValue{Paths: []networkingv1.HTTPIngressPath{{Backend: backend}}}

	f.ingresses[name] = &networkingv1.Ingress{
		ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: name, UID: types.UID(strconv.Itoa(f.version)),
			CreationTimestamp: metav1.Unix(int64(f.version), 0),
			Annotations:       map[string]string{routeAnnotation: "allow: [{groups: [okta/shop]}]"}},
		Spec: networkingv1.IngressSpec{Rules: []networkingv1.IngressRule{rule}},
	}
	f.setHost(name, host)
}

func (f *fixture) setHost(name, host string) {
	f.edit(name, func(ing *networkingv1.Ingress) {
		ing.Spec.Rules[0].Host = host + ".shop.example.com"
		ing.Generation++
	})
}

// addPath adds a path to an Ingress's first rule.
func (f *fixture) addPath(name, path string, pathType networkingv1.PathType, service string) {
	f.edit(name, func(ing *networkingv1.Ingress) {
		http := ing.Spec.Rules[0].HTTP
		http.Paths = append(http.Paths, networkingv1.HTTPIngressPath{Path: path, PathType: &pathType,
			Backend: networkingv1.IngressBackend{Service: &networkingv1.IngressServiceBackend{Name: service,
				Port: networkingv1.ServiceBackendPort{Number: 80}}}})
		ing.Generation++
	})
}

func (f *fixture) annotate(name, route string) {
	f.edit(name, func(ing *networkingv1.Ingress) { ing.Annotations[routeAnnotation] = route })
}

func (f *fixture) edit(name string, change func(*networkingv1.Ingress)) {
	ing := f.ingresses[name].DeepCopy()
	change(ing)
	f.version++
	ing.ResourceVersion = strconv.Itoa(f.version)
	f.ingresses[name] = ing
	f.notify()
}

func (f *fixture) remove(name string) {
	delete(f.ingresses, name)
	f.notify()
}

func (f *fixture) notify() {
	select {
	case f.changed <- struct{}{}:
	default:
	}
}

// store changes the mesh's configuration directly, as an owner would.
func (f *fixture) store(yaml string, remove ...string) {
	f.t.Helper()
	if err := f.commit(must.Get(resource.Parse("mesh.yaml", []byte(yaml))), remove); err != nil {
		f.t.Fatal(err)
	}
}

func (f *fixture) commit(set []resource.Document, remove []string) error {
	docs := map[string]resource.Document{}
	for _, doc := range slices.Concat(f.config.Documents(), set) {
		if !slices.Contains(remove, doc.Ref().String()) {
			docs[doc.Ref().String()] = doc
		}
	}

	config, err := f.config.Recompile(slices.Collect(maps.Values(docs)), nil)
	if err == nil {
		f.config = config
	}
	return err
}

func (f *fixture) route(host string) *resource.Route {
	return f.config.Match(host+".shop.example.com", "/")
}

// wantRoute checks who can use a host: "none" without a route, "closed", or "INGRESS for GROUP".
func (f *fixture) wantRoute(host, want string) {
	f.t.Helper()
	got := "none"
	if r := f.route(host); r != nil && len(r.Deny) > 0 && r.Deny[0].Anyone {
		got = "closed"
	} else if r != nil {
		got = r.Title + " for " + r.Allow[0].Groups[0]
	}

	if got != want {
		f.t.Errorf("route of %s = %s, want %s", host, got, want)
	}
}

// wantReport checks an Ingress's last Event, and that it has an address if and only if it has routes.
func (f *fixture) wantReport(name, reason, text string) {
	f.t.Helper()
	last := new(corev1.Event)
	for _, e := range f.events {
		if e.InvolvedObject.Name == name {
			last = e
		}
	}

	if last.Reason != reason || !strings.Contains(last.Message, text) {
		f.t.Errorf("last Event of %s = %s %q, want %s with %q", name, last.Reason, last.Message, reason, text)
	}

	hasRoutes := slices.ContainsFunc(f.config.Routes,
		func(r *resource.Route) bool { return strings.HasPrefix(r.Name, "shop.k8s."+name+".") })
	if got := f.ingresses[name].Status.LoadBalancer.Ingress; (len(got) > 0) != hasRoutes {
		f.t.Errorf("addresses of %s after %s = %v, want an address if and only if it has routes", name, reason, got)
	}
}

func (f *fixture) writes() string {
	return fmt.Sprintf("%d commits, %d status writes, %d Events", f.commits, f.statusWrites, len(f.events))
}

func (f *fixture) Changed() <-chan struct{} { return f.changed }

func (f *fixture) Snapshot(context.Context) (translate.Cluster, error) {
	f.turn.Load()
	if f.clusterErr != nil {
		return translate.Cluster{}, f.clusterErr
	}

	web := &corev1.Service{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: "web"},
		Spec: corev1.ServiceSpec{Selector: map[string]string{"app": "web"}, Ports: []corev1.ServicePort{{Port: 80}}}}
	services := map[string]*corev1.Service{}
	if !f.noBackend {
		services["shop/web"] = web
	}
	if f.proxyIP != "" {
		services["mesh/proxy"] = &corev1.Service{Spec: corev1.ServiceSpec{ClusterIPs: []string{f.proxyIP}}}
	}
	return translate.Cluster{Ingresses: slices.Collect(maps.Values(f.ingresses)), Services: services}, nil
}

func (f *fixture) SetAddresses(
	_ context.Context, ing *networkingv1.Ingress, addresses []networkingv1.IngressLoadBalancerIngress,
) (string, error) {
	<-time.After(f.writeDelay) // virtual time
	f.turn.Load()
	if err := f.statusErr[ing.Name]; err != nil {
		return "", err
	}

	f.statusWrites++
	f.edit(ing.Name, func(ing *networkingv1.Ingress) { ing.Status.LoadBalancer.Ingress = addresses })
	return strconv.Itoa(f.version), nil
}

func (f *fixture) CreateEvent(_ context.Context, event *corev1.Event) error {
	if !slices.ContainsFunc(f.events, func(e *corev1.Event) bool { return e.Name == event.Name }) {
		f.events = append(f.events, event)
	}
	return nil
}

func (f *fixture) Read(context.Context) (mesh.State, error) {
	state := mesh.State{Config: f.config, Zones: f.zones, OtherWriters: f.others, Hashes: map[string][]byte{}}
	for _, doc := range f.config.Documents() {
		state.Hashes[doc.Ref().String()] = doc.Hash[:]
	}
	return state, f.meshErr
}

func (f *fixture) Apply(ctx context.Context, req *iapmeshv1.ApplyRequest) ([]*iapmeshv1.Finding, error) {
	if f.beforeApply != nil {
		if err := f.beforeApply(req); err != nil {
			return nil, err
		}
	}

	state, _ := f.Read(ctx)
	for ref, base := range req.Base {
		if !bytes.Equal(base, state.Hashes[ref]) {
			return nil, fault.WithCode(fault.New(fault.Conflict, "%s has changed", ref), diag.ErrorResourceChanged)
		}
	}

	var set []resource.Document
	for _, r := range req.Resources {
		set = append(set, must.Get(resource.FromJSON(resource.Ref{Kind: r.Kind, Name: r.Name}, r.Spec, r.Source)))
	}
	if err := f.commit(set, req.Delete); err != nil {
		f.refusals++
		return nil, &mesh.RefusedError{Reason: err}
	}
	f.commits++
	return f.findings, nil
}

func (f *fixture) Rollout(context.Context) (*iapmeshv1.Rollout, error) {
	if f.nodeBehind {
		return &iapmeshv1.Rollout{InForce: 2, MoreBehind: 1}, nil
	}
	return &iapmeshv1.Rollout{InForce: 3, Complete: true}, nil
}
