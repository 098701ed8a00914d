package auditscenario_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// investigator reads the audit log with the real CLI and the console.
type investigator struct {
	*scenario
	program, dir string
	console      *client

	items []item            // every record of the scenario, paired with its expected entry
	ends  map[string]uint64 // the scenario's last sequence number in each run of a node
}

// newInvestigator builds the CLI, and signs an owner in to the console.
func newInvestigator(s *scenario) *investigator {
	dir := s.t.TempDir()
	in := &investigator{scenario: s, dir: dir, program: filepath.Join(dir, "iapmesh")}

	// Walk the CLI's source tree, because go test invalidates a cached result only when a file that the test
	// has accessed changes.
	const source = "../../cmd/iapmesh"
	must.Do(s.t, filepath.WalkDir(source, func(_ string, _ fs.DirEntry, err error) error { return err }))

	build := exec.CommandContext(s.t.Context(), "go", "build", "-buildvcs=false", "-ldflags=-s -w",
		"-o", in.program, source)
	if out, err := build.CombinedOutput(); err != nil {
		s.t.Fatalf("build the CLI: %v\n%s", err, out)
	}
	must.Get(s.mesh.Profile().Save(filepath.Join(dir, "profile.json")))

	in.console = s.signInToConsole("ana@example.com", fromConsole)
	s.add(entry{kind: kindSearch, quantity: anyNumber, by: s.owner.person, from: fromNodetest})
	return in
}

// run runs a command, and returns what it printed.
func (in *investigator) run(t *testing.T, args ...string) (stdout []byte, stderr string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), in.program, slices.Concat(args,
		[]string{"--profile", filepath.Join(in.dir, "profile.json"), "--timeout", nodetest.Patience.String()})...)
	cmd.Env = []string{"HOME=" + in.dir}

	var notes strings.Builder
	cmd.Stderr = &notes
	stdout, err := cmd.Output()
	if err != nil {
		t.Fatalf("iapmesh %s: %v\n%s", strings.Join(args, " "), err, &notes)
	}
	return stdout, notes.String()
}

// query returns all records that "iapmesh query audit" finds, and its warnings.
func (in *investigator) query(t *testing.T, args ...string) ([]*record, string) {
	t.Helper()
	out, warnings := in.run(t, slices.Concat([]string{"query", "audit", "--limit", "0", "-o", "json"}, args)...)
	return decodeLines(out), warnings
}

// decodeLines decodes one JSON record per line. It ignores a last line that is still being written.
func decodeLines(data []byte) (records []*record) {
	for line := range bytes.Lines(data[:bytes.LastIndexByte(data, '\n')+1]) {
		r := &record{}
		if err := json.Unmarshal(line, r); err != nil {
			panic(fmt.Sprintf("%v: %s", err, line))
		}
		records = append(records, r)
	}
	return records
}

func runOf(id audit.ID) string { return id.Node + "_" + id.Run }

// isLater reports whether a record was written after the scenario, as the records of the test's searches are.
func (in *investigator) isLater(id audit.ID) bool {
	end, known := in.ends[runOf(id)]
	return !known || id.Seq > end
}

// readWholeLog waits until every expected entry has its records in the audit log, and fails if the log has
// any other records.
func (in *investigator) readWholeLog() {
	t := in.t
	t.Helper()

	var missing, extra []string
	for deadline := time.Now().Add(patience); ; <-time.After(500 * time.Millisecond) {
		records, _ := in.query(t)
		in.ends = map[string]uint64{}
		for _, r := range records {
			in.ends[runOf(r.ID)] = max(in.ends[runOf(r.ID)], r.ID.Seq)
		}

		for _, kind := range []audit.Kind{kindEvent, kindSearch} {
			hidden, _ := in.query(t, "--kind", string(kind))
			records = append(records, slices.DeleteFunc(hidden, func(r *record) bool { return in.isLater(r.ID) })...)
		}

		in.items, missing, extra = in.match(records)
		if len(missing) == 0 || time.Now().After(deadline) {
			break
		}
	}

	for _, e := range missing {
		t.Errorf("the audit log lacks the expected record: %s", e)
	}
	for _, r := range extra {
		if !in.disturbed {
			t.Errorf("the audit log has an unexpected record: %s", r)
		}
	}
}

// isPacked reports whether a record is only in a Parquet file. The aggregator removes a segment after it has
// stored the segment's pack and index.
func (in *investigator) isPacked(i item) bool {
	store, id := filepath.Join(in.home.DataDir(), node.CollectDir), i.stored.ID
	packs := must.Get(filepath.Glob(filepath.Join(store, "archive", "day=*", "*", runOf(id)+"_*.parquet")))

	return slices.ContainsFunc(packs, func(pack string) bool {
		name := strings.Split(filepath.Base(pack), "_") // NODE_RUN_LANE_FIRST_NEXT_…
		first, next := must.Get(strconv.ParseUint(name[3], 10, 64)), must.Get(strconv.ParseUint(name[4], 10, 64))
		_, err := os.Stat(filepath.Join(store, id.Node, id.Run, fmt.Sprintf("%020d.segment", first)))
		return first <= id.Seq && id.Seq < next && err != nil
	})
}

// pack moves the clock until the aggregator closes its segments, and waits until it has converted them.
func (in *investigator) pack() {
	if slices.ContainsFunc(in.items, in.isPacked) {
		in.t.Fatal("some records were packed into Parquet files before the first round of queries ended, want all still in segments")
	}

	// A segment is closed after an hour, which is also when a console session expires. So sign in again
	// partway, while the identity provider's tokens, which use the real clock, are still valid.
	in.mesh.Drift(13 * time.Minute)
	in.console.navigate(http.StatusOK, in.home.Console("/sessions"), nil)
	in.mesh.Drift(48 * time.Minute)

	in.mesh.Eventually("all records are packed and indexed", func() bool {
		return !slices.ContainsFunc(in.items, func(i item) bool { return !in.isPacked(i) })
	})
	in.home.AwaitReady()
	in.edge.AwaitReady()
}
