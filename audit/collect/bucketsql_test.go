package collect_test

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// TestBucketAndDiskRecordsCanBeQueriedWithDuckDB runs the SQL examples in docs/audit-log.md. It is part of `make
// e2e-apps`.
func TestBucketAndDiskRecordsCanBeQueriedWithDuckDB(t *testing.T) {
	t.Parallel()
	duckdb := filepath.Join(os.Getenv("IAPMESH_APPS"), "duckdb", "bin", "duckdb")
	if _, err := os.Stat(duckdb); err != nil {
		t.Skipf("DuckDB is not installed (make e2e-apps installs it): %v", err)
	}

	_, section, _ := strings.Cut(string(must.Get(os.ReadFile("../../docs/audit-log.md"))), "\n## SQL\n")
	section, _, _ = strings.Cut(section, "\n## ")
	var sql []string
	for _, m := range regexp.MustCompile("(?s)```sql\n(.*?)```").FindAllStringSubmatch(section, -1) {
		sql = append(sql, m[1])
	}
	if len(sql) != 3 {
		t.Fatalf("the docs have %d examples, want a view and two queries", len(sql))
	}

	var columns []string
	for _, m := range regexp.MustCompile("(?m)^\\| `([^|]*)` \\|").FindAllStringSubmatch(section, -1) {
		columns = append(columns, strings.Split(m[1], "`, `")...)
	}
	slices.Sort(columns)

	s := newBucketFixture(t)
	a, b := s.join("agg-a", nil), s.join("agg-b", nil)
	disk := s.join("agg-c", func(c *collect.Config) { c.Bucket = collect.Bucket{} })
	a.receive(0, 400)
	b.receive(300, 600) // 100 records are stored twice
	disk.receive(0, 600)
	s.advanceAndSync(time.Hour, a, b, disk)

	// DuckDB would have to download an extension to read from S3, so the test downloads the objects itself.
	fetched := t.TempDir()
	for _, o := range s.objects() {
		path, content := filepath.Join(fetched, o.Name), make([]byte, o.Size)
		must.Get(must.Get(s.client().Open(t.Context(), o)).ReadAt(content, 0))
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, content, 0o600)); err != nil {
			t.Fatal(err)
		}
	}

	for place, dir := range map[string]string{"disk": filepath.Join(disk.dir, "archive"), "bucket": fetched} {
		view := strings.Replace(sql[0], "/var/lib/iapmesh/audit/archive", dir, 1)
		run := func(query string) []string {
			cmd := exec.Command(duckdb, "-csv", "-noheader", "-bail", "-c",
				"SET autoinstall_known_extensions = false; "+view+"SELECT 'result';"+query)
			cmd.Env = []string{"HOME=" + t.TempDir(), "AWS_EC2_METADATA_DISABLED=true"}
			out, err := cmd.CombinedOutput()
			_, rows, _ := strings.Cut(string(out), "result\n")
			if err != nil || rows == "" {
				t.Fatalf("%s: DuckDB query %s failed or returned no rows: %v\n%s", place, query, err, out)
			}
			return strings.Split(strings.TrimSpace(rows), "\n")
		}

		if got := run(sql[1]); !slices.Equal(got, []string{"billing,allow,600"}) {
			t.Errorf("%s: requests by route = %q, want billing,allow,600", place, got)
		}
		if got := run(sql[2]); len(got) != 20 || !strings.HasPrefix(got[0], "n1,"+s.log.run.String()+",599,") ||
			!strings.HasSuffix(got[19], ",billing,580,key-n1") {
			t.Errorf("%s: requests of a user = %q, want 20 rows, from record 599 down to 580", place, got)
		}
		if got := run("SELECT column_name FROM (DESCRIBE audit) ORDER BY 1"); !slices.Equal(got, columns) {
			t.Errorf("%s: columns = %q, want the documented columns %q", place, got, columns)
		}
	}
}
