package e2e_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/testkit/buckettest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// TestAuditSearchesStayCompleteAcrossUpgradeAndRollback switches an aggregator between the previous release
// and the current build. Each finds an index that the other wrote, and must find every request before and after
// it has rebuilt that index.
func TestAuditSearchesStayCompleteAcrossUpgradeAndRollback(t *testing.T) {
	t.Parallel()
	for _, storage := range []string{"disk", "bucket"} {
		t.Run(storage, func(t *testing.T) {
			t.Parallel()
			old, current := harness.Released(t), harness.Binary(t)
			s := &searchedLog{MixedMesh: harness.StartMixedMesh(t, old)}
			aggregator, proxy := s.Named("ctl-eu"), s.Named("px-us")
			s.store = filepath.Join(aggregator.Data, node.CollectDir)
			if storage == "bucket" {
				s.useBucket(t, aggregator)
			}

			user := proxy.SignsIn()
			for i, program := range []string{old, current, old, current} {
				aggregator.Stop()
				s.withoutIndexUploads(func() {
					aggregator.Start(program)
					s.IsHealthy()
					s.findsAll(program == current)
				})

				path := fmt.Sprintf("/admin/users/%d", i)
				proxy.Answers(user, path, http.StatusOK)
				s.awaitRecord(path)
				s.packRecordsOf(proxy)
				s.awaitIndex()
				s.findsAll(program == current)
			}
		})
	}
}

// searchedLog is a mesh with one aggregator, and the requests that its audit log must contain.
type searchedLog struct {
	*harness.MixedMesh
	store string // the aggregator's directory
	paths []string

	indexUploads sync.RWMutex // locked to hold up the uploads of index files
	packs        sync.Map     // names of the packs in the bucket
}

// useBucket makes the aggregator use a bucket after its next start.
func (s *searchedLog) useBucket(t *testing.T, aggregator *harness.MixedNode) {
	t.Helper()
	bucket := buckettest.Start(t)
	bucket.Fail(func(r *http.Request) bool {
		switch {
		case r.Method != http.MethodPut:
		case strings.HasSuffix(r.URL.Path, ".parquet"):
			s.packs.Store(r.URL.Path, true)
		case strings.HasSuffix(r.URL.Path, ".index"):
			s.indexUploads.RLock()
			defer s.indexUploads.RUnlock()
		}
		return false
	})

	harness.ReplaceInFile(t, aggregator.Config, "audit: {", fmt.Sprintf(
		"audit: {bucket: {url: 's3://%s/mesh', endpoint: '%s', access_key_id: {file: %s}, secret_access_key: {file: %s}}, ",
		buckettest.Bucket, bucket.Endpoint, bucket.KeyFile, bucket.SecretFile))
}

// withoutIndexUploads calls f while the bucket, if there is one, accepts no index file.
func (s *searchedLog) withoutIndexUploads(f func()) {
	s.indexUploads.Lock()
	defer s.indexUploads.Unlock()
	f()
}

func (s *searchedLog) files(suffix string) (all []string) {
	// Ignore errors, because a running aggregator deletes files.
	_ = filepath.WalkDir(s.store, func(path string, _ fs.DirEntry, _ error) error {
		if strings.HasSuffix(path, suffix) {
			all = append(all, path)
		}
		return nil
	})
	return all
}

func (s *searchedLog) packCount() int {
	n := len(s.files(".parquet"))
	for range s.packs.Range {
		n++
	}
	return n
}

// awaitRecord waits until the aggregator has the request for a path, and adds the path to those that it must find.
func (s *searchedLog) awaitRecord(path string) {
	s.T.Helper()
	harness.Eventually(s.T, harness.DoneWithin, "the aggregator has the request", func() error {
		got, err := s.search("--path", path)
		if err == nil && len(got) == 0 {
			err = fmt.Errorf("no record of %s", path)
		}
		return err
	})
	s.paths = append(s.paths, path)
}

// packRecordsOf makes a node's segments look idle until the aggregator has stored another pack.
func (s *searchedLog) packRecordsOf(n *harness.MixedNode) {
	s.T.Helper()
	id, before := must.Get(identity.ReadPublic(n.Data)).NodeID, s.packCount()
	harness.Eventually(s.T, harness.DoneWithin, "the records are packed", func() (err error) {
		if s.packCount() > before {
			return nil
		}
		for _, file := range s.files(".segment") {
			if strings.Contains(file, id) {
				err = errors.Join(err, os.Chtimes(file, time.Time{}, time.Now().Add(-2*time.Hour)))
			}
		}
		return errors.Join(errors.New("no new pack"), err)
	})
}

// awaitIndex waits until each pack has a correct index.
func (s *searchedLog) awaitIndex() {
	s.T.Helper()
	harness.Eventually(s.T, harness.DoneWithin, "the index is rebuilt", func() error {
		out, err := s.Try("verify", "audit", "--full")
		if err != nil && strings.Contains(err.Error(), "the index of aggregator") {
			s.T.Fatalf("verify audit --full found a wrong index: %v", err)
		}
		if want := fmt.Sprintf("checked the index of %d file", s.packCount()); err == nil && !strings.Contains(out, want) {
			err = fmt.Errorf("no %q in:\n%s", want, out)
		}
		return err
	})
}

// findsAll searches for all requests so far. Unlike the previous release, the current build also searches by URL.
func (s *searchedLog) findsAll(byURL bool) {
	s.T.Helper()
	searches := [][]string{{"--path", "/admin"}, {"/admin/users"}}
	if byURL {
		searches = append(searches, []string{"https://" + harness.MixedAppHost + "/admin"})
	}

	for _, args := range searches {
		// Retry only a search that fails, as it may until the aggregator has listed its bucket.
		var got []string
		harness.Eventually(s.T, harness.DoneWithin, "the search succeeds", func() (err error) {
			got, err = s.search(args...)
			return err
		})
		if !slices.Equal(got, s.paths) {
			s.T.Fatalf("query audit %s found %v, want %v", args, got, s.paths)
		}
	}
}

// search returns the paths of the requests that a search finds.
func (s *searchedLog) search(args ...string) (paths []string, err error) {
	out, err := s.Try(append([]string{"query", "audit", "--kind", "decision", "-o", "json"}, args...)...)
	if err != nil {
		return nil, err
	}

	for line := range strings.Lines(out) {
		var entry struct{ Record audit.Record }
		if err := json.Unmarshal([]byte(line), &entry); err != nil {
			return nil, fmt.Errorf("parse %q: %w", line, err)
		}
		paths = append(paths, entry.Record.Path)
	}
	return paths, nil
}
