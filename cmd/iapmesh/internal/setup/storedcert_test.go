package setup_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/setup"
	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// completeAtPrompt runs the interview, and types the plan's certificate and key instead of passing flags.
func completeAtPrompt(t *testing.T, p *setup.Plan) {
	t.Helper()
	answers := map[string]string{"Certificate file, or acme: ": p.CertFile, "Key file: ": p.KeyFile,
		"Continue anyway? [y/N]: ": "y"}
	p.CertFile, p.KeyFile = "", ""

	in := newInterview(&strings.Builder{})
	in.Ask = func(prompt string, _ bool) (string, error) {
		if answer, ok := answers[prompt]; ok {
			return answer, nil
		}
		return "", errors.New("unexpected prompt: " + prompt)
	}
	_, err := in.Complete(t.Context(), p)
	must.Do(t, err)
}

func TestPromptedCertificateIsStoredInMeshNotOnDisk(t *testing.T) {
	t.Parallel()
	p := goodPlan(t)
	completeAtPrompt(t, &p)
	must.Do(t, create(t.Context(), &p))

	for name, content := range files(t, &p) {
		if strings.HasPrefix(name, "etc/") && strings.Contains(name+content, "tls.") {
			t.Errorf("%s is or refers to a certificate file, want the certificate only in the mesh's state", name)
		}
	}

	config := must.Get(node.ReadConfig("node.yaml", strings.NewReader(read(t, p.NodeFile()))))
	config.StopDelay = 0
	n := must.Get(node.New(t.Context(), config, slog.New(slog.DiscardHandler)))
	ctx, stop := context.WithTimeout(t.Context(), nodetest.Patience)
	ended := make(chan error, 1)
	go func() { ended <- n.Run(ctx) }()
	defer func() {
		stop()
		must.Do(t, <-ended)
	}()

	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM([]byte(p.ProviderCA))
	dialer := tls.Dialer{Config: &tls.Config{RootCAs: roots, ServerName: p.Host}}
	for retry := time.Tick(20 * time.Millisecond); ; <-retry {
		conn, err := dialer.DialContext(ctx, "tcp", p.ListenProxy)
		if err == nil {
			conn.Close()
			return
		}
		if ctx.Err() != nil {
			t.Fatalf("the node does not serve the certificate: %v", err)
		}
	}
}

func TestCertificateFromFlagOrExpiredIsKeptOnDiskNotInMesh(t *testing.T) {
	t.Parallel()
	flagged := goodPlan(t)
	expired := withTempDirs(t, flagged)

	in := newInterview(&strings.Builder{})
	in.Ask = func(prompt string, _ bool) (string, error) { return "", errors.New("unexpected prompt: " + prompt) }
	must.Get(in.Complete(t.Context(), &flagged))

	expired.CertFile = filepath.Join(t.TempDir(), "expired.pem")
	expired.KeyFile = expired.CertFile
	write(t, expired.CertFile,
		certtest.Server("apps", 2*time.Hour, -time.Hour, expired.Host, expired.SignInHost).WithKey())
	completeAtPrompt(t, &expired)

	for name, p := range map[string]*setup.Plan{"flag": &flagged, "expired": &expired} {
		if mesh := must.Get(p.MeshYAML()); strings.Contains(mesh, "certificates") ||
			!strings.Contains(p.NodeYAML(), "tls.crt") {
			t.Errorf("%s: want a certificate file and nothing stored, got:\n%s\n%s", name, p.NodeYAML(), mesh)
		}
	}
}

func TestCertificateWithWrongChainIsRefused(t *testing.T) {
	t.Parallel()
	p := goodPlan(t)
	server := certtest.Server("apps", time.Hour, time.Hour, p.Host, p.SignInHost)
	issued := certtest.New("CA", time.Hour, time.Hour).Issue(server.Certificate)
	p.CertFile = filepath.Join(t.TempDir(), "renewed.pem")
	p.KeyFile = p.CertFile
	write(t, p.CertFile, issued.WithKey()+certtest.New("Previous CA", time.Hour, time.Hour).PEM)

	in := newInterview(&strings.Builder{})
	in.Ask = nil
	_, err := in.Complete(t.Context(), &p)
	if err == nil || !strings.Contains(err.Error(), "in its chain signed it") {
		t.Errorf("error = %v, want a refusal of the chain", err)
	}
}

func TestJoinAsksForNoCertificateIfStoredOnesCoverEveryHost(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	s := newJoinFixture(t)
	key := s.key("one")
	client := must.Get(s.Profile().Dial())
	defer client.Close()
	certificate := func(hosts ...string) []byte {
		return []byte(certtest.Server("apps", time.Hour, time.Hour, hosts...).WithKey())
	}

	must.Get(profile.Unary(t.Context(), client, iapmeshv1.ConfigServiceClient.SetSecret,
		&iapmeshv1.SetSecretRequest{Name: "apps", Value: certificate(nodetest.SignInHost, nodetest.EchoHost)}))
	s.Apply(strings.Replace(s.Configuration(), "jwks_max_age:",
		"certificates: [{secret: apps}]\njwks_max_age:", 1))
	s.refuses(s.joining(key), "the mesh does not manage a certificate for billing.localhost: ")

	resp := must.Get(profile.Unary(t.Context(), client, iapmeshv1.RegionSecretServiceClient.SetRegionSecret,
		&iapmeshv1.SetRegionSecretRequest{Secret: &iapmeshv1.RegionSecret{Name: "apps", Region: "us-east"},
			Value: certificate(nodetest.SignInHost, nodetest.EchoHost, nodetest.FinanceHost)}))
	s.AwaitRollout(resp.Rollout)

	j := s.joining(key)
	if warnings, err := s.complete(j); err != nil || warnings != "" || strings.Contains(j.NodeYAML(), "tls") {
		t.Fatalf("error %v, warnings %q, want neither, and no certificate in:\n%s", err, warnings, j.NodeYAML())
	}
	if n := s.joins(j); n.Addresses.Proxy != j.ListenProxy {
		t.Errorf("proxy address = %q, want %q", n.Addresses.Proxy, j.ListenProxy)
	}
}
