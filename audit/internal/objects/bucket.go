package objects

import (
	"cmp"
	"context"
	"crypto/md5" //nolint:gosec // S3 wants it for buckets with object lock; SHA-256 protects the content
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/receiver"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	attempts = 3 // maximum tries for a retryable request
	// attemptTimeout is the base timeout of one attempt. One second is added per slowestRate bytes.
	attemptTimeout = 15 * time.Second
	slowestRate    = 128 << 10
	maxPage        = 4 << 20 // bytes per listing page: 1,000 keys of at most 1 KiB
	// maxListed limits the number of objects of one kind. A longer listing is treated as an outage, so nothing
	// is deleted.
	maxListed    = 5_000_000
	maxErrorBody = 16 << 10 // bytes read from an error response
)

// signer authenticates a request whose body has the given SHA-256, in hex.
type signer func(r *http.Request, bodyHash string) error

// Bucket is a Store backed by S3-compatible object storage. It uses PutObject, GetObject, ListObjectsV2 and
// DeleteObject (https://docs.aws.amazon.com/AmazonS3/latest/API/). Its errors are Unavailable regardless of
// the storage's response, because they are never the fault of the user who runs a search.
type Bucket struct {
	name, base, prefix string
	client             *http.Client
	sign               signer
	writeHeader        http.Header
}

// NewBucket returns a client for the bucket without sending any request. Its errors are of kind Invalid.
func NewBucket(c BucketConfig) (*Bucket, error) {
	if err := c.Validate("bucket"); err != nil {
		return nil, err
	}

	sign, err := newSigner(c)
	if err != nil {
		return nil, err
	}
	tls, err := (&receiver.TLS{CAFile: c.CAFile}).Config()
	if err != nil {
		return nil, err
	}

	base, prefix := c.location()
	client := &http.Client{
		CheckRedirect: receiver.NoRedirect,
		Transport: &http.Transport{
			Proxy:                  http.ProxyFromEnvironment,
			DialContext:            (&net.Dialer{Timeout: 5 * time.Second}).DialContext,
			TLSClientConfig:        tls,
			DisableCompression:     true,
			MaxResponseHeaderBytes: 64 << 10,
			MaxIdleConnsPerHost:    16,
			IdleConnTimeout:        15 * time.Second, // AWS closes idle connections after 20s
		},
	}
	return &Bucket{name: c.URL, base: base, prefix: prefix, client: client, sign: sign,
		writeHeader: c.writeHeader()}, nil
}

// Close closes idle connections.
func (b *Bucket) Close() { b.client.CloseIdleConnections() }

// request describes one S3 API call.
type request struct {
	method, name string // name is empty for a request on the bucket itself
	query        url.Values
	header       http.Header
	body         io.ReaderAt // nil if there is no body
	bodyHash     string
	size         int64                      // size of the request or response body
	read         func(*http.Response) error // consumes a successful response; may be nil
}

// Put implements Store. It uploads the object in a single request, and is the only method that writes
// objects.
func (b *Bucket) Put(ctx context.Context, o Object, content io.ReaderAt) error {
	strong, weak := sha256.New(), md5.New() //nolint:gosec // see the import
	if _, err := io.CopyN(io.MultiWriter(strong, weak), io.NewSectionReader(content, 0, o.Size),
		o.Size); err != nil {
		return b.wrapErr("write "+o.Name, err)
	}
	header := b.writeHeader.Clone()
	header.Set("Content-Md5", base64.StdEncoding.EncodeToString(weak.Sum(nil)))
	return b.wrapErr("write "+o.Name, b.do(ctx, request{
		method: http.MethodPut, name: o.Name, body: content, size: o.Size,
		bodyHash: hex.EncodeToString(strong.Sum(nil)),
		header:   header,
	}))
}

// Open implements Store. Each read sends one request.
func (b *Bucket) Open(ctx context.Context, o Object) (Reader, error) {
	return &rangeReader{ctx, b, o}, nil
}

type rangeReader struct {
	ctx    context.Context
	bucket *Bucket
	object Object
}

func (r *rangeReader) Close() error { return nil }

func (r *rangeReader) ReadAt(p []byte, at int64) (int, error) {
	p, end := clip(p, at, r.object.Size)
	if len(p) == 0 {
		return 0, end
	}

	span := fmt.Sprintf("%d-%d", at, at+int64(len(p))-1)
	err := r.bucket.do(r.ctx, request{
		method: http.MethodGet, name: r.object.Name, size: int64(len(p)),
		header: http.Header{"Range": {"bytes=" + span}},
		read: func(response *http.Response) error {
			got, want := response.Header.Get("Content-Range"), fmt.Sprintf("bytes %s/%d", span, r.object.Size)
			whole := got == "" && int64(len(p)) == r.object.Size && response.ContentLength == r.object.Size
			if got != want && !whole {
				return fmt.Errorf("the response has the range %.60q, not %q", got, want)
			}
			_, err := io.ReadFull(response.Body, p)
			return err
		},
	})

	if err != nil {
		return 0, r.bucket.wrapErr("read "+r.object.Name, err)
	}
	return len(p), end
}

// clip truncates p so that a read at the given offset stays within an object of the given size. It also
// returns the error that ReadAt must return after filling the buffer.
func clip(p []byte, at, size int64) ([]byte, error) {
	switch {
	case at < 0:
		return nil, fault.New(fault.Invalid, "read at the negative offset %d", at)
	case int64(len(p)) > size-at:
		return p[:max(size-at, 0)], io.EOF
	}
	return p, nil
}

// listPage is a ListObjectsV2 response. XMLName prevents an unrelated XML document from being decoded as an
// empty bucket.
type listPage struct {
	XMLName               xml.Name `xml:"ListBucketResult"`
	IsTruncated           bool
	NextContinuationToken string
	Contents              []struct {
		Key  string
		Size int64
	}
}

// List implements Store. It fetches all pages, and never returns a partial listing.
func (b *Bucket) List(ctx context.Context, prefix string) ([]Object, error) {
	var all []Object
	query := url.Values{"list-type": {"2"}, "prefix": {b.prefix + prefix}}
	for listed := 0; ; {
		var page listPage
		err := b.do(ctx, request{method: http.MethodGet, query: query, read: func(r *http.Response) error {
			page = listPage{}
			return xml.NewDecoder(io.LimitReader(r.Body, maxPage)).Decode(&page)
		}})
		if err != nil {
			return nil, b.wrapErr("list", err)
		}

		for _, o := range page.Contents {
			// Skip keys that end with a slash. They are folder placeholders created by storage consoles.
			if name, ok := strings.CutPrefix(o.Key, b.prefix); ok && !strings.HasSuffix(o.Key, "/") {
				all = append(all, Object{Name: name, Size: o.Size})
			}
		}

		switch listed += max(len(page.Contents), 1); {
		case !page.IsTruncated:
			// Some implementations sort each directory separately, so sort again by full name.
			slices.SortFunc(all, func(x, y Object) int { return cmp.Compare(x.Name, y.Name) })
			return slices.Compact(all), nil
		case page.NextContinuationToken == "" || page.NextContinuationToken == query.Get("continuation-token"):
			return nil, b.wrapErr("list", errors.New("a truncated listing has no continuation token"))
		case listed > maxListed:
			return nil, b.wrapErr("list", fmt.Errorf("it has more than %d objects", maxListed))
		}
		query.Set("continuation-token", page.NextContinuationToken)
	}
}

// Delete implements Store.
func (b *Bucket) Delete(ctx context.Context, name string) error {
	err := b.wrapErr("delete "+name, b.do(ctx, request{method: http.MethodDelete, name: name}))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// apiError is an error response from the S3 API.
type apiError struct {
	status       int
	isWrite      bool
	Code, Region string
}

// Error implements error. It omits the storage's own message, which may quote the request and the access key
// ID.
func (r *apiError) Error() string {
	text := strings.TrimSpace(fmt.Sprintf("status %d %s", r.status, word(r.Code)))
	switch {
	case r.Code == "NoSuchBucket":
		return text + ": create the bucket, or correct audit.bucket.url"
	case r.Code == "RequestTimeTooSkewed":
		return text + ": fix this machine's clock"
	case r.status == http.StatusForbidden && r.isWrite && r.Code == "AccessDenied":
		return text + ": check the credentials, and whether the bucket requires audit.bucket.server_side_encryption"
	case r.status == http.StatusForbidden || r.status == http.StatusUnauthorized:
		return text + ": check the credentials, and that they have list, read, write and delete permissions"
	case r.status < http.StatusInternalServerError && r.status != http.StatusNotFound && word(r.Region) != "":
		return text + ": the bucket is in the region " + r.Region
	}
	return text
}

// word returns the untrusted string text if it is a single harmless word, and "" otherwise.
func word(text string) string {
	if !regionName.MatchString(text) {
		return ""
	}
	return text
}

// wrapErr annotates err with the bucket and the operation. Except for a missing object or a cancellation, it
// keeps only the message of the cause. Callers therefore cannot mistake a missing credentials file for a
// missing object, or a truncated response for the end of the object.
func (b *Bucket) wrapErr(op string, err error) error {
	var refused *apiError
	switch {
	case err == nil:
		return nil
	case errors.As(err, &refused) && refused.Code == "NoSuchKey" && op != "list":
		err = fs.ErrNotExist
	case errors.Is(err, context.Canceled):
		err = context.Canceled
	default:
		err = errors.New(fetch.WithoutAddress(err).Error())
	}
	return fault.New(fault.Unavailable, "bucket %s: %s: %w", b.name, op, err)
}

// do sends a request, retrying after network errors, server errors and throttling.
func (b *Bucket) do(ctx context.Context, r request) error {
	for attempt := 1; ; attempt++ {
		err := b.try(ctx, r)
		var refused *apiError
		if err == nil || attempt == attempts || errors.As(err, &refused) &&
			refused.status < http.StatusInternalServerError && refused.status != http.StatusTooManyRequests {
			return err
		}
		if err := wait.Sleep(ctx, time.Duration(attempt*attempt)*50*time.Millisecond); err != nil {
			return err
		}
	}
}

func (b *Bucket) try(ctx context.Context, r request) error {
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout+time.Duration(r.size/slowestRate)*time.Second)
	defer cancel()

	address := b.base + "?" + r.query.Encode()
	if r.name != "" {
		address = b.base + escape(b.prefix+r.name)
	}
	var body io.Reader
	if r.body != nil && r.size > 0 {
		body = io.NewSectionReader(r.body, 0, r.size)
	}

	req, err := http.NewRequestWithContext(ctx, r.method, address, body)
	if err != nil {
		return err
	}
	if body != nil {
		req.ContentLength = r.size
	}
	if r.header != nil {
		req.Header = r.header.Clone()
	}

	if err := b.sign(req, cmp.Or(r.bodyHash, fmt.Sprintf("%x", sha256.Sum256(nil)))); err != nil {
		return err
	}
	response, err := b.client.Do(req)
	if err != nil {
		return err
	}
	defer response.Body.Close()

	if response.StatusCode/100 != 2 {
		refused := &apiError{status: response.StatusCode, isWrite: r.method == http.MethodPut,
			Region: response.Header.Get("X-Amz-Bucket-Region")}
		// Best effort; the status code is reported anyway.
		_ = xml.NewDecoder(io.LimitReader(response.Body, maxErrorBody)).Decode(refused)
		return refused
	}

	if r.read == nil {
		return nil
	}
	return r.read(response)
}

// escape percent-encodes a key in the form used for signing. For example, "day=1/a" becomes "day%3D1/a".
func escape(key string) string {
	return strings.NewReplacer("%2F", "/", "+", "%20").Replace(url.QueryEscape(key))
}
