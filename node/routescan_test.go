package node

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

func TestReportsScanManyRoutesLessOften(t *testing.T) {
	t.Parallel()
	for routes, want := range map[int]int{0: 100, 99: 100, 1000: 10, 5000: 2} {
		synctest.Test(t, func(t *testing.T) {
			view := &state.View{Config: &resource.Configuration{Routes: make([]*resource.Route, routes)}}
			var cache routeScan[int]
			scans, reported := 0, 0
			for range 100 {
				reported = cache.get(view, func() int {
					scans++
					return scans
				})
				time.Sleep(100 * time.Millisecond)
			}

			if scans != want || reported != want {
				t.Errorf("%d routes: %d scans in 10s, and the last report has scan %d, want %d", routes, scans, reported, want)
			}
		})
	}
}
