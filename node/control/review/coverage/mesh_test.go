package coverage_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestDryRunWarnsAboutHostWithoutCertificate(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	m := nodetest.Start(t, "eu-west")
	m.In("eu-west").AwaitReport()
	client := must.Get(m.Profile().Dial())
	defer client.Close()

	warning := func(yaml string) string {
		req := &iapmeshv1.ApplyRequest{DryRun: true}
		for _, d := range must.Get(resource.Parse("mesh.yaml", []byte(yaml))) {
			req.Resources = append(req.Resources,
				&iapmeshv1.Resource{Kind: d.Ref().Kind, Name: d.Ref().Name, Spec: d.JSON})
		}

		resp := must.Get(profile.Unary(t.Context(), client, iapmeshv1.ConfigServiceClient.Apply, req))
		i := slices.IndexFunc(resp.Findings,
			func(f *iapmeshv1.Finding) bool { return f.Code == diag.FindingCertificateMissing })
		if i < 0 {
			return ""
		}
		return resp.Findings[i].Text
	}

	const want = "no certificate covers wiki.localhost on eu-west-1"
	plain := m.Configuration() + "\n" + route("wiki", "wiki.localhost")
	if got := warning(plain); !strings.Contains(got, want) {
		t.Errorf("new host: warning = %q, want %q", got, want)
	}
	if got := warning(route("device", nodetest.DeviceHost)); got != "" {
		t.Errorf("host in the proxy's file: unexpected warning %q", got)
	}

	certificate := certtest.Server("wiki", time.Hour, time.Hour, "wiki.localhost")
	must.Get(profile.Unary(t.Context(), client, iapmeshv1.ConfigServiceClient.SetSecret,
		&iapmeshv1.SetSecretRequest{Name: "wiki", Value: []byte(certificate.WithKey())}))
	named := strings.Replace(plain, "jwks_max_age:", "certificates: [{secret: wiki}]\njwks_max_age:", 1)
	if got := warning(named); got != "" {
		t.Errorf("newly named certificate: unexpected warning %q", got)
	}

	m.Apply(named)
	if got := warning(plain); !strings.Contains(got, want) {
		t.Errorf("removed certificate: warning = %q, want %q", got, want)
	}

	must.Get(profile.Unary(t.Context(), client, iapmeshv1.RegionSecretServiceClient.SetRegionSecret,
		&iapmeshv1.SetRegionSecretRequest{Secret: &iapmeshv1.RegionSecret{Name: "wiki", Region: "us-east"},
			Value: []byte(certificate.WithKey())}))
	_, err := profile.Unary(t.Context(), client, iapmeshv1.ConfigServiceClient.DeleteSecret,
		&iapmeshv1.DeleteSecretRequest{Name: "wiki"})
	if err == nil || !strings.Contains(err.Error(), "no other certificate for wiki.localhost") {
		t.Errorf("deleting the copy that eu-west serves: error = %v, want a refusal", err)
	}

	other := certtest.Server("other", time.Hour, time.Hour, "other.localhost")
	replacement := &iapmeshv1.SetSecretRequest{Name: "wiki", Value: []byte(other.WithKey())}
	_, err = profile.Unary(t.Context(), client, iapmeshv1.ConfigServiceClient.SetSecret, replacement)
	if err == nil || !strings.Contains(err.Error(), "does not cover wiki.localhost") {
		t.Errorf("certificate replaced by another host's: error = %v, want a refusal", err)
	}

	replacement.Force = true
	must.Get(profile.Unary(t.Context(), client, iapmeshv1.ConfigServiceClient.SetSecret, replacement))

	if status := m.Status().String(); strings.Contains(status, "certificate_files") {
		t.Errorf("the status includes the names in the certificate files: %s", status)
	}
}
