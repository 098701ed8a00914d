package setup_test

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/setup"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/loopback"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/platformtest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// joinFixture is a single-node mesh. A mesh allows only a burst of 20 join dry runs, so each test starts
// its own.
type joinFixture struct {
	*nodetest.Mesh
	t      *testing.T
	next   func() string // returns a free address
	output strings.Builder
}

func newJoinFixture(t *testing.T) *joinFixture {
	t.Helper()
	return &joinFixture{Mesh: nodetest.Start(t, "eu-west"), t: t, next: nodetest.Addresses(t)}
}

// key issues a single-use provisioning key for a proxy in us-east.
func (s *joinFixture) key(name string, adjust ...func(*iapmeshv1.IssueKeyRequest)) nodetest.Key {
	return s.IssueKey(name, func(r *iapmeshv1.IssueKeyRequest) {
		r.Regions, r.MaxUses = []string{"us-east"}, proto.Uint32(1)
		for _, f := range adjust {
			f(r)
		}
	})
}

// joining returns a join plan with only the key, a name, and the fields for which the command has defaults.
func (s *joinFixture) joining(key nodetest.Key) *setup.Joining {
	s.t.Helper()
	secret, err := keyring.ParseSecret(read(s.t, key.File))
	must.Do(s.t, err)
	return &setup.Joining{Plan: withTempDirs(s.t, setup.Plan{Name: "px-1", ListenMesh: s.next(), ListenProxy: s.next()}),
		ListenGossip: s.next(), Mesh: []string{s.In("eu-west").API()}, Key: secret, Patience: nodetest.Patience}
}

func (s *joinFixture) certify(j *setup.Joining, hosts ...string) {
	s.t.Helper()
	authority, err := ca.Open(s.t.TempDir(), "localhost")
	must.Do(s.t, err)
	j.CertFile, j.KeyFile, err = authority.WriteLeaf(s.t.TempDir(), "apps", hosts...)
	must.Do(s.t, err)
}

// complete runs the join interview without a terminal.
func (s *joinFixture) complete(j *setup.Joining) (warnings string, err error) {
	s.output.Reset()
	in := newInterview(&s.output)
	all, err := in.CompleteJoin(s.t.Context(), j)
	return strings.Join(all, "\n"), err
}

func (s *joinFixture) refuses(j *setup.Joining, says string) {
	s.t.Helper()
	if _, err := s.complete(j); err == nil || !strings.Contains(err.Error(), says) {
		s.t.Errorf("join interview: want an error containing %q, got %v", says, err)
	}
}

// joins writes the node's files and runs a node from them until the mesh reports it as active.
func (s *joinFixture) joins(j *setup.Joining) *iapmeshv1.Node {
	s.t.Helper()
	_, err := setup.WriteJoin(s.t.Context(), j)
	must.Do(s.t, err)

	c, err := node.ReadConfig("node.yaml", strings.NewReader(read(s.t, j.NodeFile())))
	must.Do(s.t, err)
	c.StopDelay, c.Audit = 0, node.Audit{SegmentBytes: 1 << 20, MaxBytes: 64 << 20}
	n, err := node.New(s.t.Context(), c, slog.New(slog.DiscardHandler))
	must.Do(s.t, err)

	ctx, stop := context.WithCancel(s.t.Context())
	ended := make(chan error, 1)
	go func() { ended <- n.Run(ctx) }()

	var joined *iapmeshv1.Node
	s.Eventually("the joined node is active", func() bool {
		for _, n := range s.Key(j.Key.ID()).Nodes {
			if n.Name == j.Name && n.State == iapmeshv1.NodeState_NODE_STATE_ACTIVE {
				joined = n
			}
		}
		return joined != nil || len(ended) > 0
	})

	stop()
	must.Do(s.t, <-ended)
	return joined
}

func (s *joinFixture) enableACME(more string) {
	s.Apply(strings.Replace(s.Configuration(), "jwks_max_age:",
		`acme: {directory_url: "https://`+s.next()+`/directory"`+more+"}\njwks_max_age:", 1))
}

func TestJoinPromptsOnlyForValuesMissingFromKey(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	s := newJoinFixture(t)
	s.enableACME("")
	anyRegion := func(r *iapmeshv1.IssueKeyRequest) { r.Regions = nil }

	for _, c := range []struct {
		key     nodetest.Key
		prompts []string
		answers []string // answers to the prompts that follow the key prompts
	}{
		{s.IssuePrivateKey("plant", "plant-*"), []string{"Name"}, []string{"plant-1"}},
		{s.key("one"), []string{"Name", "Address"}, []string{"px-1", ""}},
		{s.key("any", anyRegion), []string{"Region", "Region", "Name", "Name", "Address"},
			[]string{"plant", "us-east", "eu-west-1", "px-2", ""}},
	} {
		j, text := s.joining(c.key), read(t, c.key.File)
		j.Key, j.Name = keyring.ProvisioningSecret{}, ""
		answers := append([]string{text[:len(text)-1], text}, c.answers...)

		var prompts []string
		in := newInterview(&s.output)
		in.Ask = func(prompt string, secret bool) (string, error) {
			word, _, _ := strings.Cut(strings.Fields(prompt)[0], ":")
			if prompts = append(prompts, word); len(prompts) > len(answers) || secret != (word == "Provisioning") {
				return "", errors.New("unexpected: " + prompt)
			}
			return answers[len(prompts)-1], nil
		}

		warnings, err := in.CompleteJoin(t.Context(), j)
		if diff := cmp.Diff(append([]string{"Provisioning", "Provisioning"}, c.prompts...), prompts); diff != "" ||
			err != nil || len(warnings) > 0 {
			t.Fatalf("CompleteJoin: error %v, warnings %q, want neither; prompts (-want +got): %s\n%s",
				err, warnings, diff, &s.output)
		}

		if yaml := j.NodeYAML(); strings.Contains(yaml, "tls") || strings.Contains(yaml+s.output.String(), text[22:40]) {
			t.Errorf("node.yaml or the output contains TLS settings or the key's secret, want neither:\n%s\n%s", yaml, &s.output)
		}
		if uses := s.Key(c.key.ID).Key.Uses; uses != 0 {
			t.Errorf("key uses after the interview = %d, want 0", uses)
		}
		if n := s.joins(j); n.Addresses.DialOut != (n.Region == "plant") || n.Private != n.Addresses.DialOut {
			t.Errorf("joined node = %v, want DialOut and Private set only in region plant", n)
		}
	}
}

func TestJoinRejectsInvalidAnswersWithoutConsumingKey(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	s := newJoinFixture(t)
	key := s.key("one")

	for says, mistake := range map[string]func(*setup.Joining){
		"regions: ap-south is not among":         func(j *setup.Joining) { j.Region = "ap-south" },
		"does not grant the role control":        func(j *setup.Joining) { j.Roles = []string{"control"} },
		`roles[0] "proxi"`:                       func(j *setup.Joining) { j.Roles = []string{"proxi"} },
		"Choose another name":                    func(j *setup.Joining) { j.Name = "eu-west-1" },
		"without a terminal: specify --key-file": func(j *setup.Joining) { j.Key = keyring.ProvisioningSecret{} },
		"does not recognize the key":             func(j *setup.Joining) { j.Key = s.NewSecret() },
		"no control node responded":              func(j *setup.Joining) { j.Mesh, j.Patience = []string{s.next()}, 0 },
		"without a port":                         func(j *setup.Joining) { j.Address = "127.0.0.1:7443" },
	} {
		j := s.joining(key)
		mistake(j)
		s.refuses(j, says)
	}
	if uses := s.Key(key.ID).Key.Uses; uses != 0 {
		t.Errorf("key uses after the refused interviews = %d, want 0", uses)
	}

	s.refuses(s.joining(s.key("far", func(r *iapmeshv1.IssueKeyRequest) { r.SourceCidrs = []string{"192.0.2.0/24"} })),
		"source_cidrs")
	s.refuses(s.joining(s.key("any", func(r *iapmeshv1.IssueKeyRequest) { r.Regions = nil })), "without a terminal: specify --region")

	s.RevokeKey(key.ID, iapmeshv1.Cascade_CASCADE_KEEP)
	s.refuses(s.joining(key), "revoked")
}

// behindNAT starts a TCP forwarder to the given address and returns its address. Forwarded connections come
// from 127.0.0.2, as if through NAT.
func behindNAT(t *testing.T, to string) string {
	t.Helper()
	loopback.Require(t, "127.0.0.2")
	l, err := net.Listen("tcp", "127.0.0.1:0")
	must.Do(t, err)
	t.Cleanup(func() { l.Close() })

	pass := func(a, b net.Conn) {
		io.Copy(a, b)
		a.Close()
	}
	go func() {
		for {
			inside, err := l.Accept()
			if err != nil {
				return
			}
			outside, err := (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}).Dial("tcp", to)
			if err != nil {
				inside.Close()
				continue
			}
			go pass(inside, outside)
			go pass(outside, inside)
		}
	}()
	return l.Addr().String()
}

func TestJoinReportsWhetherMeshCanReachMachine(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	s := newJoinFixture(t)
	s.enableACME("")
	const reaches = "ok: the mesh can reach this machine"
	key, nat := s.key("one"), behindNAT(t, s.In("eu-west").API())
	withAddress := func(address string) *setup.Joining {
		j := s.joining(key)
		j.Mesh, j.Address = []string{nat}, address
		return j
	}

	s.refuses(withAddress("127.0.0.2"), "the mesh cannot reach 127.0.0.2:")
	if warnings, err := s.complete(withAddress("127.0.0.1")); err != nil ||
		!strings.Contains(warnings, "cannot determine whether the mesh can reach") || strings.Contains(s.output.String(), reaches) {
		t.Errorf("advertised address differs from the source address: error %v, want success with a warning that reachability cannot be determined:\n%s",
			err, &s.output)
	}

	control := s.joining(s.key("control", func(r *iapmeshv1.IssueKeyRequest) {
		r.Grants = []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL}
	}))
	if _, err := s.complete(control); err != nil || !strings.Contains(s.output.String(),
		reaches+" at "+control.ListenMesh+" (TCP), "+control.ListenGossip+" (TCP), "+control.ListenGossip+" (UDP)") {
		t.Errorf("control node: error %v, want success and its mesh and gossip ports reported reachable:\n%s", err, &s.output)
	}
	control.Address = setup.NoAddress
	s.refuses(control, "only proxy-only nodes")

	site := withAddress("")
	if warnings, err := s.complete(site); err != nil || !strings.Contains(warnings, "behind NAT") {
		t.Fatalf("site behind NAT: error %v, want success with a \"behind NAT\" warning:\n%s", err, &s.output)
	}
	if n := s.joins(site); !n.Addresses.DialOut {
		t.Errorf("node behind NAT = %v, want DialOut set", n)
	}
}

func TestJoinFailsIfControlNodeIsUnreachable(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	s := newJoinFixture(t)
	j := s.joining(s.IssuePrivateKey("plant", "plant-*"))
	first := s.In("eu-west")
	first.Stop()
	first.AdvertiseUnusedAddress()
	first.Start()
	s.refuses(j, "cannot reach the control node in region eu-west")
}

func TestFollowerAnswersJoinCheckOnlyIfItsStateIsCurrent(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	s := newJoinFixture(t)
	second := s.AddNode("ap-south", "control")
	j := s.joining(s.IssuePrivateKey("plant", "plant-*"))
	j.Mesh = []string{second.API()}
	s.Eventually("the second control node accepts the key", func() bool {
		_, err := s.complete(j)
		return err == nil
	})

	s.In("eu-west").Stop()
	s.Drift(time.Minute)
	j.Patience = 0
	s.refuses(j, "cannot reach a leader")
}

func TestJoinRequiresCertificateForHostsThatMeshDoesNotCover(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	s := newJoinFixture(t)
	key := s.key("one")
	s.refuses(s.joining(key), "the mesh does not manage a certificate for auth.localhost, billing.localhost, echo.localhost: "+
		"cannot prompt without a terminal: specify --tls-cert")

	j := s.joining(key)
	s.certify(j, "other.localhost")
	s.refuses(j, "does not cover any of the mesh's hosts")

	s.enableACME(", hosts: [auth.localhost]")
	s.certify(j, nodetest.EchoHost)
	if warnings, err := s.complete(j); err != nil || !strings.Contains(warnings, "does not cover billing.localhost:") {
		t.Fatalf("join interview: error %v, warnings %q; want success with a warning that billing.localhost is not covered",
			err, warnings)
	}
	if n := s.joins(j); n.Addresses.Proxy != j.ListenProxy || !strings.Contains(j.NodeYAML(), "tls.crt") {
		t.Errorf("joined node = %v, want the configured proxy address, and tls.crt in node.yaml:\n%s", n, j.NodeYAML())
	}
}

func siteWithoutMesh(t *testing.T) *setup.Joining {
	t.Helper()
	key, err := keyring.GenerateKey([32]byte{}, nil)
	must.Do(t, err)
	return &setup.Joining{Plan: withTempDirs(t, setup.Plan{Name: "px-1", Region: "plant"}), Key: key,
		Roles: []string{"proxy"}, Address: setup.NoAddress, Mesh: []string{"ctl.example.com:7443"}}
}

func TestJoinRefusesToOverwriteExistingFiles(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"etc/node.yaml", "etc/node.yaml.example", "etc/join.key", "data/node.json"} {
		j := siteWithoutMesh(t)
		writeSample(t, &j.Plan)
		write(t, filepath.Join(filepath.Dir(j.ConfigDir), name), "mine")
		before := files(t, &j.Plan)

		_, writeErr := setup.WriteJoin(t.Context(), j)
		for _, err := range []error{setup.PrepareJoin(j), writeErr} {
			if err == nil || !strings.Contains(err.Error(), filepath.Base(name)) {
				t.Errorf("join with an existing %s: got error %v, want one that names the file", name, err)
			}
		}
		if diff := cmp.Diff(before, files(t, &j.Plan)); diff != "" {
			t.Errorf("join with an existing %s changed files (-before +after):\n%s", name, diff)
		}
	}
}

func TestJoinKeyFileIsReadableOnlyByNodeUser(t *testing.T) {
	t.Parallel()
	j, user := siteWithoutMesh(t), os.Geteuid()
	if root := filepath.Dir(j.ConfigDir); user == 0 {
		user = 54321
		must.Do(t, os.Mkdir(j.DataDir, 0o700), os.Chown(j.DataDir, user, user), os.Chmod(root, 0o755),
			os.Chmod(filepath.Dir(root), 0o755))
	}

	sample := writeSample(t, &j.Plan)
	written, err := setup.WriteJoin(t.Context(), j)
	must.Do(t, err)

	info, err := os.Stat(j.KeyPath())
	must.Do(t, err)
	if info.Mode() != 0o600 || int(info.Sys().(*syscall.Stat_t).Uid) != user || read(t, written.Example) != sample {
		t.Errorf("key file mode = %v, stat = %+v; want mode 0600, owner %v, and the sample config kept as the example",
			info.Mode(), info.Sys(), user)
	}
}

func TestJoinWithTokenBoundKeyRequiresValidPlatformToken(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	s, platform := newJoinFixture(t), platformtest.Start(t)
	s.enableACME("")
	secret := s.NewSecret().AsPublic()
	key := nodetest.Key{ID: secret.ID(), File: filepath.Join(t.TempDir(), "key")}
	s.Issue("pods", nil, func(r *iapmeshv1.IssueKeyRequest) {
		r.Regions, r.TokenPublicKey = []string{"us-east"}, secret.PublicKey()
		r.TokenRule = state.TokenRuleProto(&keyring.TokenRule{Issuer: platform.URL, Keys: platform.Keys(),
			Claims: map[string][]string{"sub": {platformtest.Subject}}})
	})
	write(t, key.File, secret.String())

	withToken := func(audience string) *setup.Joining {
		j := s.joining(key)
		j.Token.File = filepath.Join(t.TempDir(), "token")
		write(t, j.Token.File, platform.Pod(keyring.JoinAudience(audience, "mesh.test"), s.Now(), nil))
		return j
	}

	s.refuses(s.joining(key), "without a terminal: specify --token-file or --token-command")
	s.refuses(withToken("other"), "audience or claims")
	stream := s.joining(key)
	stream.Token.File = os.DevNull
	s.refuses(stream, "needs a regular file")
	stranger := s.joining(key)
	request := enroll.Request{Addresses: stranger.Mesh, Secret: secret}
	if got, err := request.Check(t.Context(), &iapmeshv1.CheckJoinBody{}, nodetest.Patience); !fault.Is(err, fault.Denied) {
		t.Errorf("join check without a token = %v, %v; want Denied", got, err)
	}

	byFile, byCommand := withToken("pods"), withToken("pods")
	byCommand.Name, byCommand.Token = "px-2", node.JoinToken{Command: []string{"sh", "-c", "cat '" + byCommand.Token.File + "'"}}
	for _, j := range []*setup.Joining{byFile, byCommand} {
		if warnings, err := s.complete(j); err != nil || warnings != "" {
			t.Fatalf("join interview with a token: error %v, warnings %q; want neither", err, warnings)
		}
		if n := s.joins(j); n.Voucher == nil || len(files(t, &j.Plan)["etc/join.key"]) > 0 ||
			!strings.Contains(read(t, j.NodeFile()), "{text: "+secret.String()) {
			t.Errorf("joined node = %v, want a voucher, no join.key file, and the provisioning key inline in node.yaml:\n%s",
				n, j.NodeYAML())
		}
	}
	s.refuses(byFile, "the token has admitted another node")
}

func TestJoinUsesTunnelEndpointOnlyIfUsable(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	s := newJoinFixture(t)
	key, entrance := s.IssuePrivateKey("plant", "plant-*"), s.In("eu-west").Config().Listen.Proxy
	setEntrance := func(address string) {
		s.Apply(strings.Replace(s.Configuration(), "jwks_max_age:", `entrance: "`+address+"\"\njwks_max_age:", 1))
	}

	setEntrance(s.next())
	direct := s.joining(key)
	if warnings, err := s.complete(direct); err != nil || !strings.Contains(warnings, "cannot use the mesh's tunnel endpoint") ||
		strings.Contains(direct.NodeYAML(), "entrance") {
		t.Errorf("unresponsive tunnel endpoint: error %v, warnings %q; want a warning and no entrance in node.yaml",
			err, warnings)
	}

	setEntrance(behindNAT(t, entrance))
	bound := s.joining(s.key("bound", func(r *iapmeshv1.IssueKeyRequest) { r.SourceCidrs = []string{"127.0.0.1/32"} }))
	bound.Address = setup.NoAddress
	if warnings, err := s.complete(bound); err != nil || !strings.Contains(warnings, "source_cidrs") ||
		strings.Contains(bound.NodeYAML(), "entrance") {
		t.Errorf("tunnel endpoint outside the key's source_cidrs: error %v, warnings %q; want a warning and no entrance in node.yaml",
			err, warnings)
	}

	setEntrance(entrance)
	explicit, discovered := s.joining(key), s.joining(key)
	explicit.Name, explicit.Mesh, explicit.Entrance = "px-2", nil, entrance
	for _, j := range []*setup.Joining{explicit, discovered} {
		warnings, err := s.complete(j)
		if yaml := j.NodeYAML(); err != nil || !strings.Contains(yaml, `entrance: "`+entrance) || strings.Contains(yaml, "addresses") {
			t.Fatalf("working tunnel endpoint: error %v, warnings %q; want the entrance and no addresses in node.yaml:\n%s",
				err, warnings, yaml)
		}
		s.joins(j)
	}

	request, err := (&node.Config{Entrance: entrance}).DryRunRequest(explicit.Key)
	must.Do(t, err)
	for _, body := range []*iapmeshv1.CheckJoinBody{
		{}, {Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}, MeshAddress: explicit.ListenMesh, Nonce: make([]byte, 16)},
	} {
		if _, err := request.Check(t.Context(), body, nodetest.Patience); err == nil || !strings.Contains(err.Error(), "(entrance) only accepts") {
			t.Errorf("join check %v through the tunnel endpoint: got error %v, want \"(entrance) only accepts\"", body, err)
		}
	}

	about, err := request.Check(t.Context(), &iapmeshv1.CheckJoinBody{Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}}, nodetest.Patience)
	must.Do(t, err)
	if len(about.HostsWithoutAcme)+len(about.MeshRegions)+len(about.ControlNodes) > 0 {
		t.Errorf("join check with a private proxy's key = %v, want no hosts, regions or control nodes disclosed",
			about.CheckJoinResponse)
	}
}
