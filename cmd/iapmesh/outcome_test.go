package main

import (
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"crypto/x509"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"

	"github.com/iapmesh/iapmesh/client"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cluster/rpctable"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/keyring"
	v1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// scriptedLeader is a fake control node that handles each attempt of a change as the test's script
// specifies.
type scriptedLeader struct {
	v1.UnimplementedKeyServiceServer
	v1.UnimplementedInternalKeyServiceServer
	v1.UnimplementedAdminServiceServer

	t            *testing.T
	dir, profile string
	ca           keyring.Authority
	caKey        ed25519.PrivateKey
	ctx          context.Context // the command's context, which interrupt cancels
	interrupt    func()

	mu     sync.Mutex
	script []scriptedAttempt
	ids    []string // the request IDs of all attempts
	admins []string // the IDs of the keys that it was asked to certify
}

// scriptedAttempt says whether the leader applies a change, and how it responds.
type scriptedAttempt struct {
	applies, interrupts bool
	err                 error
	changed             string // value of the "changed" trailer, if the response has one
}

func lostResponse() scriptedAttempt {
	return scriptedAttempt{applies: true, err: fault.New(fault.Unavailable, "connection reset")}
}

func refusedAttempt() scriptedAttempt {
	return scriptedAttempt{err: fault.New(fault.Invalid, "refused")}
}

func startScriptedLeader(t *testing.T, script ...scriptedAttempt) *scriptedLeader {
	t.Helper()
	s := &scriptedLeader{t: t, dir: t.TempDir(), script: script}
	s.serve(func(server *grpc.Server) {
		v1.RegisterKeyServiceServer(server, s)
		v1.RegisterInternalKeyServiceServer(server, s)
		v1.RegisterAdminServiceServer(server, s)
	})
	return s
}

// serve starts a server with the services that register adds, and saves a profile for it.
func (s *scriptedLeader) serve(register func(*grpc.Server)) {
	t := s.t
	t.Helper()
	s.ctx, s.interrupt = context.WithCancel(t.Context())
	var err error
	s.ca, s.caKey, err = keyring.NewAuthority(nil, time.Now(), "mesh.test")
	must.Do(t, err)

	_, key, err := ed25519.GenerateKey(nil)
	must.Do(t, err)
	der, err := keyring.NewCSR(key)
	must.Do(t, err)
	csr, err := keyring.ParseCSR(der)
	must.Do(t, err)
	cert, err := keyring.IssueNode(s.ca, s.caKey, csr, keyring.NodeTemplate{TrustDomain: "mesh.test",
		Region: "eu-west", NodeID: keyring.NodeID(key.Public().(ed25519.PublicKey)), Control: true, Now: time.Now()})
	must.Do(t, err)

	server := grpc.NewServer(grpc.UnaryInterceptor(fault.UnaryServer), grpc.Creds(credentials.NewTLS(&tls.Config{
		MinVersion: tls.VersionTLS13, ClientAuth: tls.RequireAnyClientCert,
		Certificates: []tls.Certificate{{Certificate: [][]byte{cert.Raw}, PrivateKey: key}},
	})))
	register(server)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	must.Do(t, err)
	go server.Serve(l)
	t.Cleanup(server.Stop)

	p := &profile.Profile{TrustDomain: "mesh.test", Name: "ana", ControlNodes: []string{l.Addr().String()},
		Roots: profile.CertificatePEM(s.ca.Certificate.Raw)}
	der, err = profile.NewKey(p)
	must.Do(t, err)
	cert, err = s.certify("ana", der)
	must.Do(t, err)
	p.Certificate = profile.CertificatePEM(cert.Raw)
	s.profile, err = p.Save(filepath.Join(t.TempDir(), "ana.json"))
	must.Do(t, err)
}

func (s *scriptedLeader) certify(name string, der []byte) (*x509.Certificate, error) {
	csr, err := keyring.ParseCSR(der)
	if err != nil {
		return nil, err
	}
	return keyring.IssueAdmin(s.ca, s.caKey, csr,
		keyring.AdminTemplate{TrustDomain: "mesh.test", Name: name, Now: time.Now()})
}

func (s *scriptedLeader) attempt(ctx context.Context, apply func()) error {
	s.mu.Lock()
	next := s.script[0]
	s.script = s.script[min(1, len(s.script)-1):]
	s.ids = append(s.ids, metadata.ValueFromIncomingContext(ctx, rpc.RequestIDHeader)...)
	if next.applies {
		apply()
	}
	s.mu.Unlock()

	if next.changed != "" {
		grpc.SetTrailer(ctx, metadata.Pairs(rpc.ChangedTrailer, next.changed))
	}
	if next.interrupts {
		s.interrupt()
		<-ctx.Done()
		return ctx.Err()
	}
	return next.err
}

func (s *scriptedLeader) ListAuthorities(context.Context, *v1.ListAuthoritiesRequest) (*v1.ListAuthoritiesResponse, error) {
	return &v1.ListAuthoritiesResponse{
		Authorities: []*v1.AuthorityStatus{{Authority: &v1.Authority{Certificate: s.ca.Certificate.Raw}}},
	}, nil
}

func (s *scriptedLeader) GetKey(_ context.Context, req *v1.GetKeyRequest) (*v1.GetKeyResponse, error) {
	if req.Key == "fleet" {
		return &v1.GetKeyResponse{Key: &v1.ProvisioningKey{Id: "old", Name: "fleet"}}, nil
	}
	return nil, fault.New(fault.NotFound, "no such key")
}

func (s *scriptedLeader) RotateKey(ctx context.Context, _ *v1.RotateKeyRequest) (*v1.RotateKeyResponse, error) {
	return nil, s.attempt(ctx, func() {})
}

func (s *scriptedLeader) IssueAdmin(ctx context.Context, req *v1.IssueAdminRequest) (*v1.IssueAdminResponse, error) {
	cert, err := s.certify(req.Name, req.Csr)
	if err != nil {
		return nil, err
	}
	err = s.attempt(ctx, func() { s.admins = append(s.admins, keyring.AdminID(cert.PublicKey.(ed25519.PublicKey))) })
	return &v1.IssueAdminResponse{Certificate: cert.Raw}, err
}

// run runs a command, in which DIR stands for an empty directory.
func (s *scriptedLeader) run(ctx context.Context, line string) (status int, stdout, stderr string) {
	var out, errs strings.Builder
	args := append(strings.Fields(strings.ReplaceAll(line, "DIR", s.dir)), "--profile", s.profile, "--timeout", "5m")
	status = run(ctx, args, strings.NewReader(""), &out, &errs)
	return status, out.String(), errs.String()
}

func (s *scriptedLeader) files() (names []string) {
	entries, err := os.ReadDir(s.dir)
	must.Do(s.t, err)
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return names
}

func TestNewKeyIsDiscardedOnlyIfRequestDefinitelyFailed(t *testing.T) {
	t.Parallel()
	unavailable := fault.New(fault.Unavailable, "not now")

	for name, tc := range map[string]struct {
		script        []scriptedAttempt
		status        int
		kept, unknown bool
	}{
		"refused": {script: []scriptedAttempt{refusedAttempt()}, status: 1},
		"refused after a redirect": {status: 1,
			script: []scriptedAttempt{{err: fault.WithCode(unavailable, diag.ErrorNotLeader)}, refusedAttempt()}},
		"refused after an attempt that changed nothing": {status: 1,
			script: []scriptedAttempt{{err: unavailable, changed: rpc.Unchanged}, refusedAttempt()}},
		"refused after a commit in doubt": {status: 1, kept: true, unknown: true,
			script: []scriptedAttempt{{err: unavailable, changed: rpc.MaybeChanged}, refusedAttempt()}},
		"refused after a lost response": {status: 1, kept: true, unknown: true,
			script: []scriptedAttempt{lostResponse(), refusedAttempt()}},
		"interrupted": {status: 1, kept: true, unknown: true,
			script: []scriptedAttempt{{applies: true, interrupts: true}}},
	} {
		for _, flags := range []string{"", " --key-out DIR/new.key"} {
			t.Run(name+flags, func(t *testing.T) {
				t.Parallel()
				leader := startScriptedLeader(t, tc.script...)
				status, stdout, stderr := leader.run(leader.ctx, "rotate key fleet"+flags)

				kept := strings.HasPrefix(stdout, "iapk_") || len(leader.files()) > 0
				unknown := strings.Contains(stderr, "may have been applied. To check: iapmesh get keys")
				if status != tc.status || kept != tc.kept || unknown != tc.unknown {
					t.Errorf("exit status = %d, key kept = %t; want %d, %t and unknown outcome reported = %t; stderr: %s",
						status, kept, tc.status, tc.kept, tc.unknown, stderr)
				}

				leader.mu.Lock()
				defer leader.mu.Unlock()
				if len(leader.ids) != len(tc.script) || len(slices.Compact(leader.ids)) != 1 {
					t.Errorf("the attempts have the request IDs %q, want the same ID for all", leader.ids)
				}
			})
		}
	}
}

func TestRerunCompletesInterruptedProfileCreation(t *testing.T) {
	t.Parallel()
	const command = "issue admin bob --role owner --profile-out DIR/bob.json"
	leader := startScriptedLeader(t, refusedAttempt(), scriptedAttempt{applies: true, interrupts: true},
		refusedAttempt(), scriptedAttempt{applies: true})

	if status, _, _ := leader.run(t.Context(), command); status != 1 || len(leader.files()) > 0 {
		t.Fatalf("after a refusal: exit status = %d, files = %v; want 1 and no files", status, leader.files())
	}

	_, _, stderr := leader.run(leader.ctx, command)
	for _, want := range []string{"interrupted", "rerun the same command", "iapmesh get admins"} {
		if !strings.Contains(stderr, want) {
			t.Errorf("the interrupted command does not say %q: %s", want, stderr)
		}
	}

	pending := filepath.Join(leader.dir, "bob.json.bob.pending")
	must.Do(t, os.Chmod(pending, 0o666))
	if _, _, stderr := leader.run(t.Context(), command); !strings.Contains(stderr, "not a private file") {
		t.Errorf("stderr with a world-writable pending key = %s, want \"not a private file\"", stderr)
	}
	must.Do(t, os.Chmod(pending, 0o600))

	leader.run(t.Context(), command) // this refusal must not discard the interrupted command's key
	status, _, stderr := leader.run(t.Context(), command)
	if status != 0 || !slices.Equal(leader.files(), []string{"bob.json"}) {
		t.Fatalf("after the rerun: exit status = %d, files = %v; want 0 and only bob.json; stderr: %s",
			status, leader.files(), stderr)
	}

	leader.mu.Lock()
	defer leader.mu.Unlock()
	if len(leader.admins) != 2 || leader.admins[0] != leader.admins[1] {
		t.Errorf("certified keys = %v, want the same key twice", leader.admins)
	}
	if len(slices.Compact(leader.ids)) != 4 {
		t.Errorf("request IDs = %v, want 4 different ones, one per command", leader.ids)
	}
}

func TestClientReportsUnknownOutcome(t *testing.T) {
	t.Parallel()
	mesh, err := client.Dial(startScriptedLeader(t, lostResponse(), refusedAttempt()).profile)
	must.Do(t, err)
	defer mesh.Close()

	for _, want := range []bool{true, false} {
		_, err := v1.NewKeyServiceClient(mesh.Conn()).RotateKey(t.Context(), &v1.RotateKeyRequest{})
		if client.OutcomeUnknown(err) != want || client.InfoOf(err).Code != "invalid" {
			t.Errorf("want OutcomeUnknown(%v) = %t, and the error code \"invalid\"", err, want)
		}
	}
}

func TestEveryMutatingRPCHasCommandThatShowsResult(t *testing.T) {
	t.Parallel()
	fallback := cli.CommandThatShows(profile.Change{Method: "/iapmesh.v1.Unknown/Method"})

	for method, row := range rpctable.All() {
		if row.Mutates && row.Role != "" && cli.CommandThatShows(profile.Change{Method: method}) == fallback {
			t.Errorf("the mutating RPC %s has no entry in cli.CommandThatShows; add one", method)
		}
	}
}
