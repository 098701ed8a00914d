package deploy_test

import (
	"fmt"
	"net/http"
	"os"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

const (
	ingressesPerTeam = 50
	measuredEdits    = 9
	controllerIdle   = 65 * time.Second // two periodic syncs

	targetEditSeconds = 5
	targetPeakMiB     = 128
)

// TestIngressControllerScale is the benchmark that `make bench-ingress` runs. Each Ingress has its own
// Service, and one Ingress is invalid.
//
// The controller must meet targetEditSeconds and targetPeakMiB, and must write nothing while idle or after
// a restart. It meets all of these targets with 1,250 Ingresses.
func TestIngressControllerScale(t *testing.T) {
	if os.Getenv("IAPMESH_INGRESSES") == "" {
		t.Skip("make bench-ingress runs this test")
	}
	count, err := strconv.Atoi(os.Getenv("IAPMESH_INGRESSES"))
	if err != nil || count <= measuredEdits {
		t.Fatalf("IAPMESH_INGRESSES must be a number above %d", measuredEdits)
	}

	f, nth := startScaleFixture(t, count)
	c := f.controller
	cpu := func() time.Duration { return harness.ProcessCPU(t, c.cmd.Process.Pid) }
	peakMiB := func() float64 { return harness.ProcessStatus(t, c.cmd.Process.Pid, "VmHWM") / 1024 }

	fmt.Printf("| %d Ingresses, one invalid | Result |\n|---|---|\n", count)
	row := func(name, result string) { fmt.Printf("| %s | %s |\n", name, result) }
	rowSince := func(name string, began time.Time) { row(name, fmt.Sprintf("%.1f s", time.Since(began).Seconds())) }

	first := f.writesDuring(func() {
		began := time.Now()
		c.start(t)
		team, last := nth(count - 1)
		team.awaitResponse(last.name, http.StatusOK)
		rowSince("First sync: until a proxy serves the routes", began)

		harness.Eventually(t, 10*time.Minute, "every Ingress has its status and Event", func() error {
			if statuses, events := c.api.statusWrites.Load(), c.api.events.Load(); int(statuses) < count-1 || int(events) < count {
				return fmt.Errorf("%d status writes and %d Events", statuses, events)
			}
			return nil
		})
		c.awaitSyncAfter(t, 0)
		rowSince("First sync: until all statuses and Events are written", began)
		row("First sync: controller CPU time", cpu().String())
	})
	row("First sync: writes", first.String())

	for i := 1; i < count; i++ {
		team, in := nth(i)
		team.awaitAddress(in.name, balancerAddress)
	}
	if all, invalid := c.metric(t, "iapmesh_ingress_ingresses"), c.metric(t, invalidMetric); int(all) != count || invalid != 1 {
		t.Errorf("the metrics count %v Ingresses and %v invalid ones, want %d and 1", all, invalid, count)
	}

	var edits []float64
	used := cpu()
	for i := range measuredEdits {
		team, in := nth(1 + i*(count-1)/measuredEdits)
		edits = append(edits, team.timeEdit(in).Seconds())
	}
	row(fmt.Sprintf("Edit: until a proxy enforces it, median and maximum of %d", measuredEdits),
		fmt.Sprintf("%.1f s, %.1f s", harness.Median(edits), slices.Max(edits)))
	row("Edit: controller CPU time", ((cpu() - used) / measuredEdits).Round(10*time.Millisecond).String())

	idle := f.expectNoWrites(func() {
		used, last := cpu(), c.metric(t, lastSyncMetric)
		<-time.After(controllerIdle)
		row(fmt.Sprintf("Idle for %.0f s: controller CPU time", controllerIdle.Seconds()), (cpu() - used).String())
		if c.metric(t, lastSyncMetric) == last {
			t.Error("the last-sync metric did not advance while the controller was idle, want a periodic sync")
		}
	})
	row("Idle: writes", idle.String())
	peak := peakMiB()

	restart := f.expectNoWrites(func() {
		began := time.Now()
		c.start(t)
		c.awaitSyncAfter(t, 0)
		rowSince("Restart: until ready", began)
		row("Restart: controller CPU time", cpu().String())
		c.awaitSyncAfter(t, c.metric(t, lastSyncMetric))
	})
	row("Restart: writes", restart.String())
	peak = max(peak, peakMiB())
	row("Controller peak RSS", fmt.Sprintf("%.0f MiB", peak))

	if slowest := slices.Max(edits); slowest > targetEditSeconds {
		t.Errorf("an edit took %.1f s, want at most %d s", slowest, targetEditSeconds)
	}
	if peak > targetPeakMiB {
		t.Errorf("the controller used %.0f MiB, want at most %d MiB", peak, targetPeakMiB)
	}
}

// startScaleFixture creates count Ingresses, the first of which is invalid. nth(i) returns the i-th Ingress
// and the fixture of its team.
func startScaleFixture(t *testing.T, count int) (f ingressFixture, nth func(int) (ingressFixture, testIngress)) {
	var teams, apps []string
	for i := 0; i*ingressesPerTeam < count; i++ {
		teams = append(teams, fmt.Sprintf("team-%03d", i))
	}
	for i := range min(count, ingressesPerTeam) {
		apps = append(apps, fmt.Sprintf("app-%02d", i))
	}

	f = startIngressFixture(t, teams, apps...)
	nth = func(i int) (ingressFixture, testIngress) {
		app := apps[i%ingressesPerTeam]
		return f.in(t, teams[i/ingressesPerTeam]), testIngress{name: app, service: app}
	}

	for i := range count {
		team, in := nth(i)
		if i == 0 {
			in.pathType = "Exact"
		}
		team.put(in)
	}
	return f, nth
}

// timeEdit removes the reader's access to an Ingress, and returns how long the proxy kept admitting the
// reader. Polling can inflate the result by 10 %.
func (f ingressFixture) timeEdit(in testIngress) time.Duration {
	f.expectResponse(in.name, http.StatusOK)
	in.route = allowStaff

	began := time.Now()
	f.put(in)
	f.awaitResponse(in.name, http.StatusForbidden)
	elapsed := time.Since(began)

	f.controller.awaitSyncAfter(f.t, float64(began.UnixMilli())/1000)
	return elapsed
}
