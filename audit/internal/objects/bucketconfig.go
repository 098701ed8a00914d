package objects

import (
	"cmp"
	"errors"
	"net/http"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/internal/credential"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/receiver"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// BucketConfig configures a bucket in S3-compatible object storage. It holds only references to secrets.
type BucketConfig struct {
	URL      string `yaml:"url"`      // s3://BUCKET or s3://BUCKET/PREFIX
	Region   string `yaml:"region"`   // required for AWS; defaults to us-east-1 if Endpoint is set
	Endpoint string `yaml:"endpoint"` // https://HOST; defaults to AWS
	CAFile   string `yaml:"ca_file"`  // PEM file; defaults to the system's CAs

	// AccessKeyID and SecretAccessKey must be set together, and are reread for each request. If both are unset,
	// the AWS SDK's default credential chain is used.
	AccessKeyID     credential.Credential `yaml:"access_key_id"`
	SecretAccessKey credential.Credential `yaml:"secret_access_key"`

	// ServerSideEncryption is applied to every uploaded object, and is AES256, aws:kms or aws:kms:dsse. If
	// empty, the bucket's default applies.
	ServerSideEncryption string `yaml:"server_side_encryption"`
	KMSKeyID             string `yaml:"kms_key_id"` // defaults to the storage provider's managed key
}

var (
	bucketURL  = lazy.MustCompile(`^s3://([a-z0-9][a-z0-9.-]{1,61}[a-z0-9])((?:/\w[\w.=-]{0,99}){0,8})/?$`)
	regionName = lazy.MustCompile(`^[A-Za-z0-9_-]{1,64}$`)
	kmsKeyID   = lazy.MustCompile(`^[\w:/.=@+-]{1,512}$`)
)

// Validate reports all problems in the configuration. The argument is the path of c in the config file, and
// prefixes the field paths in the errors.
func (c BucketConfig) Validate(field string) error {
	var errs []error
	bad := func(name, text string) { errs = append(errs, diag.FieldError(field+name, "%s", text)) }

	if !bucketURL.MatchString(c.URL) { // do not quote the URL, which may contain a password
		bad(".url",
			": must have the form s3://BUCKET or s3://BUCKET/PREFIX, with letters, digits and . _ - in PREFIX")
	}
	if (c.Region != "" || c.Endpoint == "") && !regionName.MatchString(c.Region) {
		bad(".region",
			": set the region of the bucket, such as eu-west-1. For storage other than AWS, set endpoint")
	}

	if c.Endpoint != "" {
		u, err := url.Parse(c.Endpoint)
		if err != nil || u.Host == "" || strings.TrimSuffix(c.Endpoint, "/") != u.Scheme+"://"+u.Host {
			bad(".endpoint", ": must have the form https://HOST or https://HOST:PORT")
		} else {
			errs = append(errs, receiver.ValidURL(field+".endpoint", c.Endpoint))
		}
	}

	switch kms := c.ServerSideEncryption == "aws:kms" || c.ServerSideEncryption == "aws:kms:dsse"; {
	case !kms && c.ServerSideEncryption != "" && c.ServerSideEncryption != "AES256":
		bad(".server_side_encryption", ": must be AES256, aws:kms or aws:kms:dsse")
	case c.KMSKeyID == "":
	case !kms:
		bad(".kms_key_id", ": needs server_side_encryption: aws:kms or aws:kms:dsse")
	case !kmsKeyID.MatchString(c.KMSKeyID):
		bad(".kms_key_id", ": must be the id, the alias (alias/NAME) or the ARN of a key")
	}

	if none := (credential.Credential{}); (c.AccessKeyID == none) != (c.SecretAccessKey == none) {
		bad("", ": access_key_id and secret_access_key must be set together")
	}
	return errors.Join(append(errs, receiver.ValidToken(field+".access_key_id", c.AccessKeyID),
		receiver.ValidToken(field+".secret_access_key", c.SecretAccessKey))...)
}

// Check returns an error if this machine lacks anything that a valid configuration needs, such as a readable
// credentials file. It does not send any request.
func (c BucketConfig) Check(field string) error {
	var errs []error
	if _, err := NewBucket(c); err != nil {
		errs = append(errs, diag.FieldError(field, ": %w", err))
	}
	check := func(name string, secret credential.Credential) {
		// Check only files. Environment variables and systemd credentials are visible to the service, but not to
		// the process that runs this check.
		if secret.File == "" {
			return
		}
		if _, err := secret.Read(); err != nil {
			errs = append(errs, diag.FieldError(field+"."+name, ": %w", err))
		}
	}
	check("access_key_id", c.AccessKeyID)
	check("secret_access_key", c.SecretAccessKey)
	return errors.Join(errs...)
}

// writeHeader returns the encryption headers that are sent with every upload.
func (c BucketConfig) writeHeader() http.Header {
	header := http.Header{}
	if c.ServerSideEncryption != "" {
		header.Set("X-Amz-Server-Side-Encryption", c.ServerSideEncryption)
	}
	if c.KMSKeyID != "" {
		header.Set("X-Amz-Server-Side-Encryption-Aws-Kms-Key-Id", c.KMSKeyID)
	}
	return header
}

func (c BucketConfig) region() string { return cmp.Or(c.Region, "us-east-1") }

// location returns the bucket's URL and the key prefix of its objects. Both end with a slash, unless the
// prefix is empty.
func (c BucketConfig) location() (base, prefix string) {
	m := bucketURL.FindStringSubmatch(c.URL)
	name := m[1]
	if m[2] != "" {
		prefix = m[2][1:] + "/"
	}
	host := "s3." + c.Region + ".amazonaws.com"
	if strings.HasPrefix(c.Region, "cn-") {
		host += ".cn"
	}
	switch {
	case c.Endpoint != "":
		return strings.TrimSuffix(c.Endpoint, "/") + "/" + name + "/", prefix
	case strings.Contains(name, "."): // AWS's certificate does not cover bucket names with dots
		return "https://" + host + "/" + name + "/", prefix
	}
	return "https://" + name + "." + host + "/", prefix
}
