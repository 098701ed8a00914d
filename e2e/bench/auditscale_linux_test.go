package bench_test

import (
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// Performance targets other than those of individual searches. All targets apply to the largest log.
const (
	aimGrowth       = 3   // factor by which a search may slow down from the smallest log to the largest
	aimDisk         = 120 // bytes per record
	aimMemory       = 400 // MB
	aimMemoryGrowth = 1.2 // no growth is intended, but the peak depends on when garbage is collected
	aimPath         = 2   // CPU time of a search for a path, relative to a search for a user
	aimStoring      = 1.5 // CPU time to store a record, relative to the older release
)

// TestAuditScale measures the audit log at each size in IAPMESH_AUDIT_RECORDS, with a new mesh for each,
// and fails if a target is missed. The search targets apply to the aggregator's median CPU time.
// IAPMESH_OLD names an older binary against which the CPU time to store a record is compared.
//
// The timestamps correspond to 10 million records a day, with a checkpoint every second unless CHECKPOINT
// is set. The records come from 1,200 users with 20 of 200 routes each, and 2 % are denials.
//
// With a million records, aimDisk is missed, because open segments are a large part of such a small log.
func TestAuditScale(t *testing.T) {
	var sizes []int
	for _, text := range strings.Fields(os.Getenv("IAPMESH_AUDIT_RECORDS")) {
		n, err := strconv.Atoi(text)
		if err != nil || n < 10_000 {
			t.Fatalf("invalid size %q in RECORDS (IAPMESH_AUDIT_RECORDS): want a number of at least 10000", text)
		}
		sizes = append(sizes, n)
	}
	if len(sizes) == 0 {
		t.Skip("make bench-audit runs this test")
	}

	slices.Sort(sizes)
	t.Logf("each proxy signs a checkpoint for every %s of records", checkpointEvery(t))
	var timesOld float64
	if program := os.Getenv("IAPMESH_OLD"); program != "" {
		t.Run("turns", func(t *testing.T) { timesOld = compareStoring(t, program, sizes[0]) })
	}

	var all []auditFigures
	for _, records := range sizes {
		t.Run(strconv.Itoa(records), func(t *testing.T) { all = append(all, measureAuditLog(t, records)) })
	}
	if len(all) > 0 {
		reportAuditFigures(t, all, timesOld)
	}
}

// auditFigures are the measurements for one log size.
type auditFigures struct {
	records       int
	searches      map[string][]cost
	storing       float64 // µs of CPU time per record
	disk, archive float64 // bytes per record
	// Peak resident memory in MB, after all records were stored and converted, and at the end of the run.
	memoryStoring, memory float64
}

// median returns the aggregator's median CPU time for a search, in ms.
func (f auditFigures) median(search string) float64 {
	var ms []float64
	for _, c := range f.searches[search] {
		ms = append(ms, c.aggregator)
	}
	return harness.Median(ms)
}

// store feeds records into the log, and returns the aggregator's CPU time per record, in µs.
func (c *company) store(records int) float64 {
	began, before, own := time.Now(), c.aggregator.CPU(), harness.ProcessCPU(c.T, os.Getpid())
	size := c.feed(records)
	fed := time.Since(began)
	c.settles()
	each := (c.aggregator.CPU() - before).Seconds() * 1e6 / float64(records)
	c.T.Logf("%d records of %.0f bytes: stored after %.0f s, idle after %.0f s", records, size, fed.Seconds(),
		time.Since(began).Seconds())
	c.T.Logf("CPU time for a record: %.1f µs in the aggregator, %.1f µs to make and ship it", each,
		(harness.ProcessCPU(c.T, os.Getpid())-own).Seconds()*1e6/float64(records))
	return each
}

// compareStoring has an older program and the current build store records alternately, because a machine's
// speed drifts. It returns the median ratio of their CPU times. Each turn stores at most atMost records.
func compareStoring(t *testing.T, program string, atMost int) float64 {
	t.Helper()
	const turns, warmUp, segmentBytes = 5, 5000, 64 << 20
	old, current := startCompany(t, program), startCompany(t, harness.Binary(t))
	old.feed(warmUp)
	size := current.feed(warmUp)
	current.settles()
	// Only full segments are converted, and each turn starts new ones, so a turn stores just enough to fill
	// one segment per proxy.
	records := min(atMost, int(1.02*segmentBytes/size)*len(current.proxies))

	var ratios []float64
	for turn := range turns {
		order, each := []*company{old, current}, map[*company]float64{}
		if turn%2 == 1 {
			slices.Reverse(order)
		}
		for _, c := range order {
			each[c] = c.store(records)
		}
		ratios = append(ratios, each[current]/each[old])
		t.Logf("turn %d: %.1f µs, %.2f times the %.1f µs of OLD", turn+1, each[current], ratios[turn], each[old])
	}

	all, archive := current.stored()
	converted := 1 - (all-archive)/(size*float64(warmUp+turns*records))
	if t.Logf("%.0f %% of the records are converted", 100*max(converted, 0)); records < atMost && converted < 0.9 {
		t.Errorf("fraction of records converted = %v, want at least 0.9 so that the turns include the cost of conversion",
			converted)
	}
	return harness.Median(ratios)
}

func measureAuditLog(t *testing.T, records int) auditFigures {
	t.Helper()
	c := startCompany(t, harness.Binary(t))
	peak := func() float64 { return harness.ProcessStatus(t, c.aggregator.Cmd.Process.Pid, "VmHWM") * 1024 / 1e6 }
	f := auditFigures{records: records, searches: map[string][]cost{}, storing: c.store(records)}
	f.memoryStoring = peak()
	indexDeleted := time.Now().Add(time.Minute) // merged index files are kept for this long

	for _, n := range c.proxies {
		n.Start(harness.Binary(t))
	}
	c.IsHealthy()

	a := &auditor{company: c, random: rand.New(rand.NewPCG(3, 4)), browser: c.openConsole(), idle: c.idleUse()}
	t.Logf("idle, the aggregator uses %.1f %% of a core", 100*a.idle.aggregator)
	for _, s := range auditSearches() {
		for round := range s.times {
			s.ask(a, round)
		}
		f.searches[s.name], a.costs = a.costs, nil
	}

	f.memory = peak()
	if _, archive := c.stored(); archive > 0 {
		<-time.After(time.Until(indexDeleted))
	}
	all, archive := c.stored()
	f.disk, f.archive = all/float64(records), archive/float64(records)
	return f
}

// auditRow is one metric of the report, at each log size. A target of zero means that there is none.
type auditRow struct {
	name           string
	figure         func(auditFigures) float64
	aim, aimGrowth float64
	beside         string
}

func reportAuditFigures(t *testing.T, all []auditFigures, timesOld float64) {
	t.Helper()
	last := all[len(all)-1]
	var rows []auditRow
	for _, s := range auditSearches() {
		each := func(f auditFigures, part func(cost) float64) (ms []float64) {
			for _, c := range f.searches[s.name] {
				ms = append(ms, part(c))
			}
			return ms
		}
		aggregator := func(c cost) float64 { return c.aggregator }
		rows = append(rows, auditRow{s.name + ", ms",
			func(f auditFigures) float64 { return f.median(s.name) },
			s.aim.Seconds() * 1e3, aimGrowth,
			fmt.Sprintf("%.0f\t%.0f\t%.0f", slices.Max(each(last, aggregator)),
				harness.Median(each(last, func(c cost) float64 { return c.control })),
				harness.Median(each(last, func(c cost) float64 { return c.command })))})

		if strings.HasPrefix(s.name, pathSearch) {
			rows = append(rows, auditRow{name: "  times a search for a user", aim: aimPath, beside: "\t\t",
				figure: func(f auditFigures) float64 { return f.median(s.name) / f.median(userSearch) }})
		}
	}

	rows = append(rows,
		auditRow{name: "disk, bytes a record", figure: func(f auditFigures) float64 { return f.disk }, aim: aimDisk},
		auditRow{name: "  without open segments", figure: func(f auditFigures) float64 { return f.archive }},
		auditRow{name: "peak memory, MB", figure: func(f auditFigures) float64 { return f.memory }, aim: aimMemory,
			aimGrowth: aimMemoryGrowth},
		auditRow{name: "  before any search", figure: func(f auditFigures) float64 { return f.memoryStoring }},
		auditRow{name: "store and convert, µs a record", figure: func(f auditFigures) float64 { return f.storing }})
	if timesOld > 0 {
		rows = append(rows, auditRow{name: "  times OLD, in turns; for no size",
			figure: func(auditFigures) float64 { return timesOld }, aim: aimStoring})
	} else {
		t.Log("without OLD, the CPU time to store a record is compared with nothing")
	}

	table := tabwriter.NewWriter(t.Output(), 0, 0, 2, ' ', 0)
	fmt.Fprint(table, "the aggregator, at so many records\t")
	for _, f := range all {
		fmt.Fprintf(table, "%d\t", f.records)
	}
	fmt.Fprintln(table, "aim\tgrowth\taim\tslowest\tcontrol node\tcommand")

	var missed []string
	for _, r := range rows {
		if !r.print(table, all) {
			missed = append(missed, strings.TrimSpace(r.name))
		}
	}
	if err := table.Flush(); err != nil {
		t.Fatal(err)
	}
	if len(missed) > 0 {
		t.Errorf("targets missed: %s", strings.Join(missed, "; "))
	}
}

// print writes the row, and reports whether it meets its targets.
func (r auditRow) print(table io.Writer, all []auditFigures) (met bool) {
	met = true
	judge := func(figure, aim float64) string {
		switch {
		case aim == 0:
			return ""
		case figure <= aim:
			return fmt.Sprint(aim)
		}
		met = false
		return fmt.Sprint(aim, " MISSED")
	}

	fmt.Fprintf(table, "%s\t", r.name)
	for _, f := range all {
		fmt.Fprintf(table, "%.*f\t", map[bool]int{true: 2, false: 1}[r.figure(f) < 2], r.figure(f))
	}
	first, last := r.figure(all[0]), r.figure(all[len(all)-1])
	growth := "\t"
	if len(all) > 1 && (first > 0 || r.aimGrowth > 0) {
		growth = fmt.Sprintf("%.2f ×\t%s", last/first, judge(last/first, r.aimGrowth))
	}
	fmt.Fprintf(table, "%s\t%s\t%s\n", judge(last, r.aim), growth, r.beside)
	return met
}
