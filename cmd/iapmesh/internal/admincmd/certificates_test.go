package admincmd

import (
	"context"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestIncompleteCertificateListFails(t *testing.T) {
	t.Parallel()
	for want, resp := range map[string]*iapmeshv1.ListCertificatesResponse{
		"<nil>":                {},
		"not reporting (px-1)": {UnreportedProxies: []string{"px-1"}},
		"release 0.8":          {PartlyReportedProxies: []string{"px-1"}},
		"2 more certificates":  {Omitted: 2},
	} {
		var l listing
		certificatesListing(&l, resp, "", false)
		if got := fmt.Sprint(l.incomplete); !strings.Contains(got, want) {
			t.Errorf("error for %v = %s, want %q", resp, got, want)
		}
	}
}

func TestCertificateListShowsOnlyProblemsOfItsRows(t *testing.T) {
	t.Parallel()
	for _, unreported := range [][]string{nil, {"px-1"}} {
		list := func(_ context.Context, _ *cli.Context, f listFilter) (*listing, error) {
			l := &listing{}
			certificatesListing(l, &iapmeshv1.ListCertificatesResponse{UnreportedProxies: unreported,
				Certificates: []*iapmeshv1.Certificate{
					{Name: "apps", Hosts: []string{"app.test"}, Problem: "it expired"},
					{Name: "other", Problem: "the secret is not set"},
				}}, f.name(), false)
			return l, nil
		}

		var out strings.Builder
		c := cli.New(strings.NewReader(""), &out, io.Discard)
		c.Output = "table"
		l := must.Get(listObjects(t.Context(), c, &ObjectType{list: list}, listFilter{names: []string{"app.test"}}))
		must.Do(t, printListing(c, l))

		if got := out.String(); !strings.Contains(got, "apps: it expired") || strings.Contains(got, "other") {
			t.Errorf("with unreported proxies %v, output = %q, want only the problem of apps", unreported, got)
		}
	}
}
