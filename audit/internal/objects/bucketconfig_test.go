package objects

import (
	"strings"
	"testing"
)

// The test only computes URLs. It must not send requests, because these are real AWS addresses.
func TestLocationDerivesBaseURLAndPrefix(t *testing.T) {
	t.Parallel()
	for want, c := range map[string]BucketConfig{
		"https://logs.s3.eu-west-1.amazonaws.com/ ":      {URL: "s3://logs/", Region: "eu-west-1"},
		"https://logs.s3.cn-north-1.amazonaws.com.cn/ ":  {URL: "s3://logs", Region: "cn-north-1"},
		"https://s3.eu-west-1.amazonaws.com/a.b/ x/y/":   {URL: "s3://a.b/x/y/", Region: "eu-west-1"},
		"https://storage.example.com:8333/logs/ mesh-1/": {URL: "s3://logs/mesh-1", Endpoint: "https://storage.example.com:8333/"},
	} {
		if err := c.Validate("bucket"); err != nil {
			t.Fatal(err)
		}
		if base, prefix := c.location(); base+" "+prefix != want {
			t.Errorf("location() = %s %s, want %s", base, prefix, want)
		}
	}
}

func TestValidateRejectsInvalidServerSideEncryptionSettings(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct{ encryption, key, want string }{
		{"AES256", "", ""},
		{"aws:kms", "", ""},
		{"aws:kms:dsse", "alias/audit-log", ""},
		{"aes256", "", "bucket.server_side_encryption: must be"},
		{"", "alias/a", "bucket.kms_key_id: needs"},
		{"AES256", "alias/a", "bucket.kms_key_id: needs"},
		{"aws:kms", "alias/a\n", "bucket.kms_key_id: must be"},
	} {
		c := BucketConfig{URL: "s3://logs", Region: "eu-west-1", ServerSideEncryption: tc.encryption, KMSKeyID: tc.key}
		if err := c.Validate("bucket"); (err == nil) != (tc.want == "") ||
			err != nil && !strings.HasPrefix(err.Error(), tc.want) {
			t.Errorf("Validate for %+v: got error %v, want the prefix %q (empty means no error)", tc, err, tc.want)
		}
	}
}
