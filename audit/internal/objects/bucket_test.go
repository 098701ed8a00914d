package objects_test

import (
	"bytes"
	"errors"
	"io"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/iapmesh/iapmesh/audit/internal/objects"
	"github.com/iapmesh/iapmesh/internal/credential"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/buckettest"
)

func config(s *buckettest.Storage, prefix string) objects.BucketConfig {
	return objects.BucketConfig{
		URL: "s3://" + buckettest.Bucket + "/" + prefix, Endpoint: s.Endpoint,
		AccessKeyID: credential.Credential{File: s.KeyFile}, SecretAccessKey: credential.Credential{File: s.SecretFile},
	}
}

func open(t *testing.T, c objects.BucketConfig) *objects.Bucket {
	t.Helper()
	b, err := objects.NewBucket(c)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(b.Close)
	return b
}

func TestBucketDoesNotReportErrorsAsMissingObjects(t *testing.T) {
	t.Parallel()
	storage := buckettest.Start(t)
	o := put(t, open(t, config(storage, "")), "a", pseudoRandomBytes(10))

	for name, c := range map[string]struct {
		change func(*objects.BucketConfig)
		want   string
	}{
		"wrong key":    {func(c *objects.BucketConfig) { c.AccessKeyID.File = buckettest.File(t, "hunter2") }, "check the credentials"},
		"wrong secret": {func(c *objects.BucketConfig) { c.SecretAccessKey.File = buckettest.File(t, "hunter2") }, "check the credentials"},
		"no secret":    {func(c *objects.BucketConfig) { c.SecretAccessKey.File += ".missing" }, "no such file"},
		"no bucket":    {func(c *objects.BucketConfig) { c.URL = "s3://other" }, "create the bucket"},
	} {
		if name == "wrong secret" && !storage.Real {
			continue // the fake storage does not check signatures
		}

		wrong := config(storage, "")
		c.change(&wrong)
		b := open(t, wrong)

		_, listErr := b.List(t.Context(), "")
		_, readErr := readAt(t, b, o, 0, 10)
		for _, err := range []error{listErr, readErr, b.Delete(t.Context(), "a")} {
			if !fault.Is(err, fault.Unavailable) || errors.Is(err, fs.ErrNotExist) ||
				!strings.Contains(err.Error(), c.want) || strings.Contains(err.Error(), "hunter2") {
				t.Errorf("%s: got error %v, want Unavailable with %q, not ErrNotExist, and without the secret", name, err, c.want)
			}
		}
	}
}

func TestBucketRetriesAndNeverReturnsPartialListing(t *testing.T) {
	t.Parallel()
	storage := buckettest.Start(t)
	b := open(t, config(storage, ""))

	var requests atomic.Int64
	storage.Fail(func(*http.Request) bool { return requests.Add(1) < 3 })
	wantListed(t, b, "", put(t, b, "a", pseudoRandomBytes(10)))

	for i := 0; i < 25 || storage.Real && i < 1000; i++ {
		put(t, b, "b"+strings.Repeat("x", i%50)+strings.Repeat("y", i/50), nil)
	}
	storage.Fail(func(r *http.Request) bool { return r.URL.Query().Has("continuation-token") })
	if got, err := b.List(t.Context(), ""); err == nil || got != nil {
		t.Errorf("List with a failing second page returned %d objects and error %v, want no objects and an error",
			len(got), err)
	}
}

// The server at the endpoint may not be an object storage at all.
func TestBucketRejectsNonS3Responses(t *testing.T) {
	t.Parallel()
	for name, respond := range map[string]http.HandlerFunc{
		"a page":    func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "<html>Welcome</html>") },
		"nothing":   func(http.ResponseWriter, *http.Request) {},
		"not found": http.NotFound,
		"redirect":  func(w http.ResponseWriter, r *http.Request) { http.Redirect(w, r, "/", http.StatusFound) },
		"endless": func(w http.ResponseWriter, _ *http.Request) {
			io.WriteString(w, "<ListBucketResult><IsTruncated>true</IsTruncated>"+
				"<NextContinuationToken>a</NextContinuationToken></ListBucketResult>")
		},
		"cut off": func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Range", "bytes 0-9/10")
			w.WriteHeader(http.StatusPartialContent)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			server := httptest.NewServer(respond)
			defer server.Close()
			secret := buckettest.File(t, "secret")
			b := open(t, config(&buckettest.Storage{Endpoint: server.URL, KeyFile: secret, SecretFile: secret}, ""))

			_, listErr := b.List(t.Context(), "")
			_, readErr := readAt(t, b, objects.Object{Name: "a", Size: 10}, 0, 10)
			for _, err := range []error{listErr, readErr} {
				if err == nil || errors.Is(err, fs.ErrNotExist) || errors.Is(err, io.EOF) {
					t.Errorf("List or read: got error %v, want a failure other than ErrNotExist or EOF", err)
				}
			}
		})
	}
}

func TestBucketUsesAWSSDKCredentialChain(t *testing.T) {
	storage := buckettest.Start(t)
	for name, value := range map[string]string{
		"AWS_ACCESS_KEY_ID": buckettest.AccessKeyID, "AWS_SECRET_ACCESS_KEY": buckettest.SecretAccessKey,
		"AWS_EC2_METADATA_DISABLED": "true", "AWS_CONFIG_FILE": os.DevNull, "AWS_SHARED_CREDENTIALS_FILE": os.DevNull,
		"AWS_PROFILE": "", "AWS_SESSION_TOKEN": "",
	} {
		t.Setenv(name, value)
	}

	b := open(t, objects.BucketConfig{URL: "s3://" + buckettest.Bucket, Endpoint: storage.Endpoint})
	wantListed(t, b, "", put(t, b, "a", pseudoRandomBytes(1)))
}

func TestCacheEvictsLeastRecentlyUsedBlock(t *testing.T) {
	t.Parallel()
	const block = 64 << 10
	storage := buckettest.Start(t)
	cache := objects.NewCache(open(t, config(storage, "")), 3*block+block/2)
	content := pseudoRandomBytes(5 * block)
	o := put(t, cache, "a", content)

	for i, step := range []struct{ at, size, requests int }{
		{10, 3*block - 20, 1}, // three blocks in one request
		{block, 5, 0},
		{0, 5, 0},
		{4 * block, 5, 1}, // replaces the third block
		{0, 2 * block, 0},
		{2 * block, 5, 1},
	} {
		before := storage.Requests()
		got, err := readAt(t, cache, o, step.at, step.size)
		if n := storage.Requests() - before; int(n) != step.requests || !bytes.Equal(got, content[step.at:][:step.size]) {
			t.Errorf("step %d: read %d bytes in %d requests, error %v; want the stored bytes in %d requests",
				i, len(got), n, err, step.requests)
		}
	}
}

func TestCacheReadsAheadForSequentialReader(t *testing.T) {
	t.Parallel()
	const size = 2 << 20
	storage := buckettest.Start(t)
	cache := objects.NewCache(open(t, config(storage, "")), 64<<20)
	o := put(t, cache, "a", pseudoRandomBytes(size))
	r, _ := cache.Open(t.Context(), o)

	before := storage.Requests()
	var got bytes.Buffer
	_, err := io.CopyBuffer(struct{ io.Writer }{&got}, io.NewSectionReader(r, 0, size), make([]byte, 4096))
	if n := storage.Requests() - before; n != 3 || err != nil || !bytes.Equal(got.Bytes(), pseudoRandomBytes(size)) {
		t.Errorf("read %d bytes in %d requests, error %v; want the whole object in 3 requests", got.Len(), n, err)
	}
}

func TestDeniedWriteErrorMentionsEncryptionSetting(t *testing.T) {
	t.Parallel()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		http.Error(w, "<Error><Code>AccessDenied</Code></Error>", http.StatusForbidden)
	}))
	defer server.Close()
	key := buckettest.File(t, "key")
	b := open(t, config(&buckettest.Storage{Endpoint: server.URL, KeyFile: key, SecretFile: key}, ""))

	err := b.Put(t.Context(), objects.Object{Name: "a"}, strings.NewReader(""))
	if err == nil || !strings.Contains(err.Error(), "audit.bucket.server_side_encryption") {
		t.Errorf("Put: got error %v, want one that mentions audit.bucket.server_side_encryption", err)
	}
}
