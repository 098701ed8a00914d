package warn_test

import (
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/diag/warn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestLimitReportShortensOnlyLongLists(t *testing.T) {
	t.Parallel()
	long := &iapmeshv1.Warning{Objects: slices.Repeat([]string{"route/wiki"}, 10_000)}
	short := &iapmeshv1.Warning{Objects: []string{"route/shop"}}
	hosts := &iapmeshv1.FailingCertificate{Hosts: slices.Repeat([]string{"a.example.com"}, 10_000)}
	report := &iapmeshv1.NodeReport{Warnings: []*iapmeshv1.Warning{long, short},
		FailingCertificates: []*iapmeshv1.FailingCertificate{hosts}}

	warn.LimitReport(report)
	if !long.Incomplete || !hosts.Incomplete || short.Incomplete || min(len(long.Objects), len(hosts.Hosts)) < 500 {
		t.Errorf("LimitReport kept %d routes, %d hosts and the short warning %v; want at least 500 of each, and only the long lists marked incomplete",
			len(long.Objects), len(hosts.Hosts), short)
	}

	report.AnsweringUpstreams = make([]byte, 50<<10)
	warn.LimitReport(report)
	if size := proto.Size(report); size > 64<<10 {
		t.Errorf("report size = %d bytes, want at most 64 KiB, or the leader rejects it", size)
	}
}
