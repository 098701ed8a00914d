package control_test

import (
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// exportWorld is a mesh with the aggregators a and b in eu-west, and c in us-east.
type exportWorld struct {
	*fixture
	nodes map[string]*joiner
}

func startExportWorld(t *testing.T) exportWorld {
	t.Helper()
	w := exportWorld{start(t), map[string]*joiner{}}
	roles := []iapmeshv1.Role{iapmeshv1.Role_ROLE_AGGREGATOR}
	key := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Grants = roles })
	for name, region := range map[string]string{"a": "eu-west", "b": "eu-west", "c": "us-east"} {
		w.nodes[name] = w.joined(key, name, region, roles...)
	}
	return w
}

// withExports returns the report of an aggregator whose named exports are up to date. The special value
// "0.6" gives a report from that release, which does not report exports.
func withExports(names string) *iapmeshv1.NodeReport {
	r := &iapmeshv1.NodeReport{Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_AGGREGATOR},
		AuditLogEnd: &iapmeshv1.AuditLogEnd{Run: audit.Run(1).String()}}
	if names == "0.6" {
		return r
	}

	r.AuditExports = &iapmeshv1.AuditExports{}
	for name := range strings.FieldsSeq(names) {
		r.AuditExports.Exports = append(r.AuditExports.Exports, &iapmeshv1.AuditExport{Name: name})
	}
	return r
}

func (w exportWorld) reports(name string, r *iapmeshv1.NodeReport) {
	w.Reports.Set(w.nodes[name].id(), r)
}

// wantExportWarnings checks the prefix of each status warning about exports.
func (w exportWorld) wantExportWarnings(when string, want ...string) {
	w.t.Helper()
	var got []string
	for _, warning := range must.Get(w.Status(w.t.Context())).Warnings {
		if warning.Kind == iapmeshv1.WarningKind_WARNING_KIND_AUDIT_EXPORT {
			got = append(got, warning.Code+": "+warning.Text)
		}
	}

	slices.Sort(got)
	if !slices.EqualFunc(got, want, strings.HasPrefix) || len(strings.Join(got, "")) > 600 {
		w.t.Errorf("%s: export warnings = %q, want the prefixes %q and at most 600 bytes", when, got, want)
	}
}

func (w exportWorld) wantFindings(when string, findings []*iapmeshv1.Finding, want ...string) {
	w.t.Helper()
	var got []string
	for _, f := range findings {
		got = append(got, f.Code+": "+f.Text)
	}
	if !slices.EqualFunc(got, want, strings.HasPrefix) {
		w.t.Errorf("%s: findings = %q, want the prefixes %q", when, got, want)
	}
}

// preview returns the findings of a dry run that revokes the named node.
func (w exportWorld) preview(name string) []*iapmeshv1.Finding {
	req := &iapmeshv1.PreviewNodeRevocationRequest{Node: name}
	return must.Get(w.Provision.PreviewNodeRevocation(w.t.Context(), req)).Blast.Findings
}

func TestStatusWarnsAboutMissingAuditExport(t *testing.T) {
	t.Parallel()
	w := startExportWorld(t)
	w.reports("a", withExports("siem"))
	w.wantExportWarnings("the others have not reported yet")

	var many string
	for i := range 32 {
		many += "e" + strconv.Itoa(i) + " "
	}
	const missing = "audit_export_missing: aggregator "
	for _, c := range []struct {
		name, a, b, c string
		want          string
	}{
		{"no exports", "", "", "", ""},
		{"the same exports", "siem archive", "archive siem", "siem archive", ""},
		{"a receiver for each region", "siem-eu", "siem-eu", "siem-us", ""},
		{"regional and shared receivers", "siem-eu archive", "siem-eu archive", "siem-us archive", ""},
		{"a name for each aggregator", "siem-a", "siem-b", "siem-c", ""},
		{"an upgrade", "siem", "0.6", "0.6", ""},
		{"an upgrade without exports", "", "0.6", "0.6", ""},
		{"lists that are cut short", many + "x", many + "x", "x " + many, ""},
		{"none", "siem", "siem", "", missing + "c lacks the audit export siem, which a has"},
		{"one of two", "siem archive", "siem archive", "archive", missing + "c lacks the audit export siem,"},
		{"both", "siem archive", "0.6", "", missing + "c lacks the audit exports siem, archive,"},
		{"its region's", "", "siem-eu", "siem-us", missing + "a lacks the audit export siem-eu, which b has"},
	} {
		w.reports("a", withExports(c.a))
		w.reports("b", withExports(c.b))
		w.reports("c", withExports(c.c))
		w.wantExportWarnings(c.name, slices.DeleteFunc([]string{c.want}, func(s string) bool { return s == "" })...)
	}

	w.pass(time.Minute, w.nodes["a"], w.nodes["b"], w.nodes["c"])
	w.wantExportWarnings("the aggregator without exports is down")
	w.reports("a", withExports(""))
	w.wantExportWarnings("the aggregators with exports are down", missing+"a lacks the audit export siem-eu")
}

func TestStatusWarnsAboutStalledAuditExport(t *testing.T) {
	t.Parallel()
	w := startExportWorld(t)
	since := timestamppb.New(time.Date(2026, 5, 1, 12, 0, 0, 0, time.UTC))
	reports := func(e *iapmeshv1.AuditExport) {
		r := withExports("archive")
		r.AuditExports.Exports = append(r.AuditExports.Exports, e)
		w.reports("a", r)
	}

	reports(&iapmeshv1.AuditExport{Name: "siem", Waiting: 100_000})
	w.wantExportWarnings("a backlog that moves")

	const stalled = "audit_export_stalled: the audit export siem on aggregator a has delivered nothing since " +
		"2026-05-01T12:00:00Z, with 10 records waiting: "
	reports(&iapmeshv1.AuditExport{Name: "siem", Waiting: 10, StalledSince: since})
	w.wantExportWarnings("without an error", stalled+"the receiver is not responding")
	reports(&iapmeshv1.AuditExport{Name: "siem", Waiting: 10, StalledSince: since,
		Error: "connection refused" + strings.Repeat("!", 5000)})
	w.wantExportWarnings("with an error", stalled+"connection refused")

	w.pass(time.Minute, w.nodes["a"])
	w.wantExportWarnings("the aggregator is down")
}

func TestNodeRemovalWarnsAboutUnexportedAuditRecords(t *testing.T) {
	t.Parallel()
	w := startExportWorld(t)
	const unexported = "unexported_records: aggregator a "
	w.wantFindings("a mesh without exports", w.preview("a"))

	w.reports("b", withExports("siem"))
	w.wantFindings("no report", w.preview("a"), unexported+"has not reported its exports")
	w.reports("a", withExports("0.6"))
	w.wantFindings("an older release", w.preview("a"), unexported+"has not reported its exports")
	w.reports("a", withExports(""))
	w.wantFindings("no export", w.preview("a"), unexported+"lacks the audit export siem")

	w.reports("a", withExports("siem"))
	w.wantFindings("an export that keeps up", w.preview("a"))
	w.pass(time.Minute, w.nodes["a"], w.nodes["b"])
	w.wantFindings("a crash", w.preview("a"), unexported+"last reported at")

	final := withExports("siem")
	final.AuditLogEnd.Closed = true
	w.Reports.HearFinal(w.nodes["a"].id(), final)
	w.wantFindings("a shutdown after the last delivery", w.preview("a"))

	behind := withExports("siem")
	behind.AuditExports.Exports[0].Waiting = 10
	w.reports("a", behind)
	const waiting = unexported + "had 10 unexported records waiting for the audit export siem"
	w.wantFindings("running", w.preview("a"), waiting)
	w.pass(time.Minute, w.nodes["a"], w.nodes["b"])
	w.wantFindings("down", w.preview("a"), waiting)

	req := &iapmeshv1.RemoveNodeRequest{Node: w.nodes["a"].id(), AcceptLoss: true}
	w.wantFindings("the removal", must.Get(w.Provision.RemoveNode(t.Context(), req)).Findings, waiting)
	w.wantFindings("a second removal", must.Get(w.Provision.RemoveNode(t.Context(), req)).Findings)
}

func TestNodeRemovalWarnsWhenLastAuditExporterLeaves(t *testing.T) {
	t.Parallel()
	w := startExportWorld(t)
	w.reports("a", withExports("siem"))
	w.reports("b", withExports(""))
	w.reports("c", withExports("siem"))
	w.wantFindings("status goes on warning", w.preview("a"))

	w.reports("c", withExports("0.6"))
	req := &iapmeshv1.RemoveNodeRequest{Node: "a", AcceptLoss: true}
	w.wantFindings("the last aggregator with the export", must.Get(w.Provision.RemoveNode(t.Context(), req)).Findings,
		"export_ends: without aggregator a, nothing sends the records on b to the audit export siem")
}
