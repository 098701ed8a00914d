package robustness_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/dev/mdm"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring/secretstore"
	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

const (
	aggregator = "log"  // the machine that stores the audit log
	edgeKey    = "edge" // the provisioning key of the proxies
	ciKey      = "ci"   // a service key
	laptop     = "laptops/laptop"

	openPath    = "/open"    // route that allows every user
	managedPath = "/managed" // route that allows only the managed laptop
)

var errNoQuorum = errors.New("no quorum")

// cluster is the mesh under test, with its model. It starts with the control nodes, a proxy in each control
// node's region (see sequence), the proxy p1, an aggregator, and a snapshot.
type cluster struct {
	t        testing.TB
	patience time.Duration
	dir      string
	mesh     *nodetest.Mesh
	model    model
	etcd     *etcdServer // nil with Raft

	machines   []*machine
	controls   []*machine // the control nodes, which come first in machines
	regional   []*machine // the proxy in each control node's region, in the order of the regions
	controlKey string     // key file with which all nodes join, except for p1 to p3
	keys       map[string]*key
	backup     backupState
	epoch      uint64
	firewalled bool // a leader has been replaced because of a one-way partition
	readmitted bool // a restore has quarantined control nodes that were newer than its snapshot

	client   *http.Client // without cookies
	subjects map[string]string
	disabled []string // users whose accounts are disabled at the provider
	lifted   []string // subjects and devices whose revocations were ever lifted
	browsers map[string]*browser
	laptop   tls.Certificate
	editor   *profile.Profile // from the latest login of zoneEditor

	appURL        string
	unusedAddress string // reserved for this mesh, but nothing listens there

	joinMu sync.Mutex
	joiner *machine // the machine that tests whether provisioning keys still work

	audit      auditModel
	distrusted []string // node names; see distrust
	// lostEvictions lists the IDs of the nodes whose revocation or quarantine the leader may still reapply.
	lostEvictions []string
}

func startCluster(t testing.TB, s sequence, patience time.Duration) *cluster {
	c := &cluster{t: t, patience: patience, dir: t.TempDir(), epoch: 1, keys: map[string]*key{},
		subjects: map[string]string{}, browsers: map[string]*browser{}}

	c.startControlNodes(s)
	c.addRegionalProxies(s)
	c.client = c.mesh.Browser().Client
	c.client.Jar = nil
	c.configure()

	c.joiner = &machine{Region: c.mesh.NewNode("joiner", "proxy")}
	for _, name := range []string{"p1", "p2", "p3"} {
		c.machines = append(c.machines, &machine{Region: c.mesh.NewNode(name, "proxy")})
	}
	c.machines = append(c.machines, &machine{Region: c.mesh.NewNode(aggregator, "aggregator")})

	c.controlKey = c.mesh.IssueKey("infrastructure", func(r *iapmeshv1.IssueKeyRequest) {
		r.Grants = append(r.Grants, iapmeshv1.Role_ROLE_CONTROL, iapmeshv1.Role_ROLE_AGGREGATOR)
	}).File
	for _, name := range append(s.separateProxies(), aggregator) {
		c.must(c.provision(c.machine(name), c.controlKey))
	}
	c.must(c.issueKey([]string{edgeKey}))
	c.must(c.issueKey([]string{ciKey}))
	c.must(c.join([]string{"p1"}))

	c.addAccounts()
	c.addAdmin()
	c.must(c.snapshot(nil))
	return c
}

func (c *cluster) startControlNodes(s sequence) {
	if s.engine == "etcd" {
		c.etcd = startEtcd(c.t)
	}
	address := nodetest.Addresses(c.t)
	c.unusedAddress = address()

	c.mesh = nodetest.StartWith(c.t, func(config *node.Config) {
		m := &machine{joined: true, up: true, generation: 1}
		c.controls = append(c.controls, m)
		config.Roles = []string{"control"}
		if !s.separate {
			config.Roles = append(config.Roles, "proxy")
		}
		config.Listen.Console = address()

		if c.etcd != nil {
			m.etcd = startRelay(c.t, c.etcd)
			config.Store = node.Store{Engine: "etcd", Endpoints: []string{"http://" + m.etcd.address}}
		}
		if len(c.controls) == 1 {
			if !s.separate {
				config.Listen.Device = address()
			}
			for _, name := range []string{edgeKey, ciKey} {
				config.Rotate = append(config.Rotate,
					node.Rotate{Key: name, SecretStore: secretstore.Config{File: c.keyFile(name)}})
			}
		}
	}, []string{"c1", "c2", "c3"}[:s.controls]...)

	for i, region := range c.mesh.Regions() {
		c.controls[i].Region = region
	}
	c.machines = slices.Clone(c.controls)
}

// addRegionalProxies adds the machines of the separate proxies, if the layout has any.
func (c *cluster) addRegionalProxies(s sequence) {
	for i, name := range s.separateProxies() {
		m := &machine{Region: c.mesh.NewNode(name, "proxy")}
		m.Configure(func(config *node.Config) {
			config.Region = c.controls[i].Name
			if i == 0 {
				config.Listen.Device = nodetest.Addresses(c.t)()
			}
		})
		c.machines = append(c.machines, m)
	}

	for _, name := range s.regionalProxies() {
		c.regional = append(c.regional, c.machine(name))
	}
}

// proxyBeside returns the proxy in a control node's region, which may be the control node itself.
func (c *cluster) proxyBeside(control *machine) *machine {
	return c.regional[slices.Index(c.machines, control)]
}

func (c *cluster) proxies() []*machine {
	return slices.DeleteFunc(slices.Clone(c.machines), func(m *machine) bool { return !m.isProxy() })
}

func (c *cluster) configure() {
	authority, err := mdm.New("Laptops")
	c.must(err)
	c.laptop, err = authority.Issue(x509.Certificate{Subject: pkix.Name{CommonName: "laptop"}})
	c.must(err)

	c.appURL = c.mesh.Serve(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, r.Header.Get("X-Iapmesh-Jwt-Assertion"))
	})).URL

	settings := fmt.Sprintf("name: mesh\nsession: {recheck: %s}\n%s", recheck, consoleSettings)
	c.mesh.Apply(strings.Join([]string{
		strings.Replace(c.regional[0].DeviceSettings(), "name: mesh\n", settings, 1),
		fmt.Sprintf("{kind: DeviceAuthority, name: laptops, ca: %q}", authority.PEM()),
		fmt.Sprintf("{kind: Service, name: %s}", ciKey),
		shopZone("wide"),
		c.route(openPath, "{authenticated: true}"),
		c.route(managedPath, "{authenticated: true, devices: [laptops]}"),
	}, "\n---\n"))
}

// route returns a route to the application, which is named after its path.
func (c *cluster) route(path, rule string) string {
	return fmt.Sprintf("{kind: Route, name: %s, hosts: [%s], path: %s, identity_providers: [dev], "+
		"upstreams: [{url: %q, ca: %q}], allow: [%s]}",
		path[1:], nodetest.EchoHost, path, c.appURL, c.mesh.CertPEM(), rule)
}

func (c *cluster) machine(name string) *machine {
	return c.machines[slices.IndexFunc(c.machines, func(m *machine) bool { return m.Name == name })]
}

func (c *cluster) reachableControls() []*machine {
	return slices.DeleteFunc(slices.Clone(c.controls), func(m *machine) bool { return !m.reachable() })
}

// hasQuorum reports whether a leader can be elected. With etcd, one control node is enough.
func (c *cluster) hasQuorum() bool {
	reachable := c.reachableControls()
	return len(reachable) > len(c.controls)/2 || len(reachable) > 0 && reachable[0].etcd != nil
}

// dial connects the owner to the control nodes on the majority side of any partition.
func (c *cluster) dial() *profile.Client {
	owner := c.mesh.Profile()
	owner.ControlNodes = nil
	for _, m := range c.reachableControls() {
		owner.ControlNodes = append(owner.ControlNodes, m.API())
	}

	client, err := owner.Dial()
	c.must(err)
	client.Patience = c.patience
	return client
}

// call makes an API call as the owner. It returns an error if there is no quorum or the mesh refuses the
// call. It fails the test if a mesh with a quorum does not answer.
func call[S, Req, Resp any](
	c *cluster, method func(S, context.Context, *Req, ...grpc.CallOption) (Resp, error), req *Req,
) (resp Resp, err error) {
	if !c.hasQuorum() {
		return resp, errNoQuorum
	}

	client := c.dial()
	defer client.Close()
	ctx, cancel := context.WithTimeout(c.t.Context(), c.patience)
	defer cancel()

	resp, err = profile.Unary(ctx, client, method, req)
	if fault.Is(err, fault.Unavailable) || fault.Is(err, fault.Internal) {
		c.t.Fatalf("liveness: request %T failed although the mesh has a quorum: %v", req, err)
	}
	return resp, err
}

func (c *cluster) status() *iapmeshv1.Status {
	resp, err := call(c, iapmeshv1.ClusterServiceClient.GetStatus, &iapmeshv1.GetStatusRequest{})
	c.must(err)
	return resp.Status
}

// eventually waits until check returns nil. On timeout, it reports a violation of the named invariant.
func (c *cluster) eventually(invariant string, check func() error) {
	for began := time.Now(); ; {
		c.supervise()
		err := check()
		if err == nil {
			return
		}

		waited := time.Since(began)
		if waited > c.patience {
			c.t.Fatalf("%s: check still fails after %s: %v", invariant, c.patience, err)
		}
		<-time.After(min(max(waited/5, 20*time.Millisecond), time.Second))
	}
}

func (c *cluster) must(err error) {
	if err != nil {
		c.t.Fatalf("unexpected error: %v", err)
	}
}
