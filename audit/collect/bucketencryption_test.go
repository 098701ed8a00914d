package collect_test

import (
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit/collect"
)

func TestEveryBucketWriteRequestsServerSideEncryption(t *testing.T) {
	t.Parallel()
	const key = "arn:aws:kms:eu-west-1:111122223333:key/1234abcd"
	s := newBucketFixture(t)
	if s.Real {
		t.Skip("the real object storage under test has no KMS")
	}

	s.bucket.ServerSideEncryption, s.bucket.KMSKeyID = "aws:kms", key
	var written sync.Map
	s.Fail(func(r *http.Request) bool {
		got := r.Header.Get("X-Amz-Server-Side-Encryption") + " " +
			r.Header.Get("X-Amz-Server-Side-Encryption-Aws-Kms-Key-Id")
		signed := strings.Contains(r.Header.Get("Authorization"), "x-amz-server-side-encryption-aws-kms-key-id")
		if r.Method == http.MethodPut {
			written.Store(strings.Split(r.URL.Path, "/")[3][:3], true)
		}
		// S3 refuses a read that has these headers.
		if want := r.Method == http.MethodPut; (got == "aws:kms "+key) != want || signed != want {
			t.Errorf("%s %s: encryption headers = %q, signed = %v; want signed KMS headers on PUT requests only",
				r.Method, r.URL.Path, got, signed)
		}
		return false
	})

	m := s.join("agg", func(c *collect.Config) { c.Keep = 24 * time.Hour })
	m.receive(0, 150)
	s.advanceAndSync(26*time.Hour, m)

	for _, kind := range []string{"aggregators", "day=", "index", "deleted"} {
		if _, ok := written.Load(kind[:3]); !ok {
			t.Errorf("no object was written under %s, want every kind of object covered by the test", kind)
		}
	}
}
