package admincmd

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource/hostpattern"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// listCertificates lists the certificates that proxies present to users.
func listCertificates(ctx context.Context, c *cli.Context, f listFilter) (*listing, error) {
	resp, err := cli.Unary(ctx, c, iapmeshv1.CertificateServiceClient.ListCertificates, nil)
	if fault.CodeOf(err) == diag.ErrorUnimplemented {
		return nil, cli.Hint(err, "Release 0.8 cannot list certificates: upgrade the control nodes. Until then, "+
			"\"iapmesh doctor\" checks the certificates.")
	}
	if err != nil {
		return nil, err
	}

	l := newListing(ctx, c, resp)
	certificatesListing(l, resp, f.name(), c.Wide)
	return l, nil
}

// certificatesListing fills in a listing. A certificate also answers to the wanted name if it covers that host.
func certificatesListing(l *listing, resp *iapmeshv1.ListCertificatesResponse, wanted string, wide bool) {
	some := health.Some
	if wide {
		some = func(all []string) string { return strings.Join(all, ", ") }
	}

	l.columns = []string{"NAME", "SOURCE", "HOSTS", "KEY", "STATE", "EXPIRES", "PROXIES", "+EXPIRES AT", "+ISSUER",
		"+SERIAL", "+PROBLEM"}
	for _, c := range resp.Certificates {
		names := []string{cmp.Or(c.Name, "(unknown)")}
		if hostpattern.Covers(c.Hosts, strings.ToLower(wanted)) {
			names = append(names, wanted)
		}

		row := l.add(c, names, names[0], cli.EnumText(c.Source), some(c.Hosts), c.KeyType,
			certificateState(c.State), l.time(c.ExpiresAt), certificateProxies(c, wide), certificateExpiry(c),
			c.Issuer, c.Serial, c.Problem)
		if c.Problem != "" && !wide {
			row.note = c.Name + ": " + c.Problem
		}
	}

	var gaps []string
	if names := resp.UnreportedProxies; len(names) > 0 {
		gaps = append(gaps, "the files of proxies that are not reporting ("+some(names)+")")
	}
	if names := resp.PartlyReportedProxies; len(names) > 0 {
		gaps = append(gaps, "details of the files of proxies that run release 0.8 or have too many files or "+
			"hosts ("+some(names)+")")
	}
	if resp.Omitted > 0 {
		gaps = append(gaps, phrase.Count(resp.Omitted, "more certificate")+" beyond the list's size limit")
	}
	if len(gaps) > 0 {
		l.above = []cli.Cell{{Text: "This list is incomplete.", Style: cli.Yellow}}
		l.incomplete = cli.Hint(fault.New(fault.Conflict, "the list lacks %s", strings.Join(gaps, ", and ")),
			"To see which nodes are down or outdated: iapmesh get nodes")
	}
}

func certificateExpiry(c *iapmeshv1.Certificate) string {
	if c.ExpiresAt == nil {
		return ""
	}
	return phrase.Time(c.ExpiresAt.AsTime())
}

func certificateState(state iapmeshv1.CertificateState) cli.Cell {
	cell := cli.Cell{Text: cli.EnumText(state), Style: cli.Yellow}
	if state == iapmeshv1.CertificateState_CERTIFICATE_STATE_VALID {
		cell.Style = cli.Green
	}
	if state == iapmeshv1.CertificateState_CERTIFICATE_STATE_EXPIRED ||
		state == iapmeshv1.CertificateState_CERTIFICATE_STATE_INVALID {
		cell.Style = cli.Red
	}
	return cell
}

// certificateProxies says which proxies a certificate is for.
func certificateProxies(c *iapmeshv1.Certificate, wide bool) string {
	switch {
	case c.RouteSelector != "":
		return "region " + c.Region + ", routes " + c.RouteSelector
	case c.Region != "":
		return "region " + c.Region
	case c.ProxyCount == 0:
		return "(all)"
	}

	names := c.Proxies
	if !wide {
		names = names[:min(len(names), 3)]
	}
	text := strings.Join(names, ", ")
	if more := int(c.ProxyCount) - len(names); more > 0 {
		text += fmt.Sprintf(" and %d more", more)
	}
	return text
}
