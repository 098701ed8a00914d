//go:build !nocloud

package kms_test

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"net/http"
	"net/url"
	"os"
	"strings"
	"testing"
	"time"

	"gocloud.dev/secrets"
	"google.golang.org/grpc/codes"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring/kms"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// cloudCase is a fake KMS with the configuration that a test needs to use it.
type cloud struct {
	*service
	config            kms.Config
	url               string
	missingKeyURL     string // URL of a key that does not exist
	rejectCredentials func() // makes the service reject the client's credentials from now on
	secret            string // a credential that must not appear in any error
}

// generousTimeout is the call timeout in tests that are not about timeouts. It is long because a busy
// machine may stall.
const generousTimeout = 5 * time.Minute

// startFakeClouds starts each fake KMS and sets the environment variables that its SDK reads.
func startFakeClouds(t *testing.T) map[string]*cloud {
	t.Helper()
	for _, name := range []string{ // clear settings inherited from the developer's environment
		"VAULT_SERVER_URL", "VAULT_SERVER_TOKEN", "VAULT_AGENT_ADDR", "VAULT_NAMESPACE", "AWS_PROFILE",
		"AWS_SESSION_TOKEN", "AWS_ENDPOINT_URL",
		"AZURE_CLIENT_CERTIFICATE_PATH", "AZURE_FEDERATED_TOKEN_FILE", "AZURE_AUTHORITY_HOST", "HTTPS_PROXY",
		"HTTP_PROXY",
	} {
		t.Setenv(name, "")
	}
	t.Setenv("HOME", t.TempDir())

	v, a, g, z := newVault(t), newAWS(t), newGCP(t), newAzure(t)
	t.Setenv("VAULT_ADDR", v.url)
	t.Setenv("VAULT_TOKEN", v.token)
	t.Setenv("AWS_ACCESS_KEY_ID", a.id)
	t.Setenv("AWS_SECRET_ACCESS_KEY", a.secret)
	t.Setenv("AZURE_TENANT_ID", azureTenant)
	t.Setenv("AZURE_CLIENT_ID", azureClient)
	t.Setenv("AZURE_CLIENT_SECRET", z.secret)

	awsURL := func(key string) string {
		return "awskms://" + key + "?region=" + a.region + "&context_mesh=test&endpoint=" + url.QueryEscape(a.url)
	}
	return map[string]*cloud{
		"vault": {&v.service, kms.Config{Timeout: generousTimeout}, "hashivault://mesh", "hashivault://nobody",
			func() { v.token = "another" }, v.token},
		"aws": {&a.service, kms.Config{Timeout: generousTimeout}, awsURL("alias/mesh"), awsURL("alias/nobody"),
			func() { a.secret = "another" }, a.secret},
		"gcp": {&g.service, kms.Config{Timeout: generousTimeout, GCP: g.options}, "gcpkms://" + gcpKey,
			"gcpkms://" + gcpKey + "x",
			func() { g.code.Store(uint32(codes.PermissionDenied)) }, "nothing secret"},
		"azure": {&z.service, kms.Config{Timeout: generousTimeout, Transport: z.transport}, azureURL,
			strings.Replace(azureURL, "/keys/mesh/", "/keys/nobody/", 1),
			func() { z.secret = "another" }, z.secret},
	}
}

func open(t *testing.T, c kms.Config, raw string) (*secrets.Keeper, error) {
	t.Helper()
	mux := new(secrets.URLMux)
	for scheme, opener := range kms.Openers(c) {
		mux.RegisterKeeper(scheme, opener)
	}

	k, err := mux.OpenKeeper(t.Context(), raw)
	if err == nil {
		t.Cleanup(func() {
			if err := k.Close(); err != nil {
				t.Error(err)
			}
		})
	}
	return k, err
}

func mustOpen(t *testing.T, c kms.Config, raw string) *secrets.Keeper {
	t.Helper()
	k, err := open(t, c, raw)
	if err != nil {
		t.Fatal(err)
	}
	return k
}

func TestEachServiceWrapsAndUnwraps(t *testing.T) {
	key := bytes.Repeat([]byte{1, 2, 3, 4}, 8)
	for name, c := range startFakeClouds(t) {
		t.Run(name, func(t *testing.T) {
			wrapped, err := mustOpen(t, c.config, c.url).Encrypt(t.Context(), key)
			if err != nil {
				t.Fatal(err)
			}
			if bytes.Contains(wrapped, key) || c.calls.Load() == 0 {
				t.Fatalf("Encrypt returned %x after %d calls to the service, want at least one call and no plaintext in the result",
					wrapped, c.calls.Load())
			}

			got, err := mustOpen(t, c.config, c.url).Decrypt(t.Context(), wrapped)
			if err != nil || !bytes.Equal(got, key) {
				t.Fatalf("Decrypt = %x, %v; want the original key", got, err)
			}

			damaged := bytes.Clone(wrapped)
			damaged[len(damaged)-3] ^= 1
			if _, err := mustOpen(t, c.config, c.url).Decrypt(t.Context(), damaged); !fault.Is(err, fault.Invalid) {
				t.Errorf("Decrypt of a corrupted ciphertext: error kind = %v, want Invalid: %v", fault.KindOf(err), err)
			}
		})
	}
}

// Azure's metadata service responds with 404 or 410 while it is being updated. A starting node waits only
// after an error of kind Unavailable.
func TestAzureMetadataServiceUpdateIsTemporary(t *testing.T) {
	c := startFakeClouds(t)["azure"]
	const endpoint = "127.0.0.1:1" // answered by the transport below
	t.Setenv("AZURE_CLIENT_SECRET", "")
	must.Do(t, os.Unsetenv("AZURE_FEDERATED_TOKEN_FILE")) // even an empty value selects a workload identity
	t.Setenv("IDENTITY_ENDPOINT", "http://"+endpoint+"/token")
	t.Setenv("IDENTITY_HEADER", "test")

	for status, want := range map[int]fault.Kind{
		http.StatusNotFound: fault.Unavailable, http.StatusGone: fault.Unavailable,
		http.StatusTooManyRequests: fault.Unavailable, http.StatusBadRequest: fault.Denied,
	} {
		config := c.config
		config.Transport = failingHost{c.config.Transport, endpoint, status}

		_, err := mustOpen(t, config, c.url).Encrypt(t.Context(), make([]byte, 32))
		if !fault.Is(err, want) || !strings.Contains(err.Error(), http.StatusText(status)) {
			t.Errorf("status %d: error kind = %v, want %v with the status: %v", status, fault.KindOf(err), want, err)
		}
	}
}

// failingHost responds to the requests for one host with a status code.
type failingHost struct {
	http.RoundTripper
	host   string
	status int
}

func (f failingHost) RoundTrip(req *http.Request) (*http.Response, error) {
	if req.URL.Host != f.host {
		return f.RoundTripper.RoundTrip(req)
	}
	return &http.Response{StatusCode: f.status, Status: http.StatusText(f.status), Header: http.Header{},
		Body: http.NoBody, Request: req}, nil
}

func TestDecryptRequiresSameEncryptionContext(t *testing.T) {
	c := startFakeClouds(t)["aws"]
	wrapped, err := mustOpen(t, c.config, c.url).Encrypt(t.Context(), make([]byte, 32))
	if err != nil {
		t.Fatal(err)
	}

	other := strings.Replace(c.url, "context_mesh=test", "context_mesh=other", 1)
	if _, err := mustOpen(t, c.config, other).Decrypt(t.Context(), wrapped); !fault.Is(err, fault.Invalid) {
		t.Errorf("Decrypt with a different encryption context: got error %v, want Invalid", err)
	}
}

func TestErrorsIndicateWhetherToRetry(t *testing.T) {
	key := []byte("0123456789abcdefSECRETDATAKEY_32")
	for name, c := range startFakeClouds(t) {
		t.Run(name, func(t *testing.T) {
			wrapped, err := mustOpen(t, c.config, c.url).Encrypt(t.Context(), key)
			if err != nil {
				t.Fatal(err)
			}

			encryptAndDecrypt := func() []error {
				k := mustOpen(t, c.config, c.url)
				_, errEncrypt := k.Encrypt(t.Context(), key)
				_, errDecrypt := k.Decrypt(t.Context(), wrapped)
				return []error{errEncrypt, errDecrypt}
			}
			wantErrorKind := func(what string, kind fault.Kind, errs ...error) {
				t.Helper()
				for _, err := range errs {
					if !fault.Is(err, kind) {
						t.Errorf("%s: error kind = %v, want %v: %v", what, fault.KindOf(err), kind, err)
						continue
					}
					text := err.Error()
					for _, secret := range []string{c.secret, string(key), base64.StdEncoding.EncodeToString(key),
						base64.RawURLEncoding.EncodeToString(key), hex.EncodeToString(key)} {
						if strings.Contains(text, secret) {
							t.Errorf("%s: the error leaks the secret %s: %s", what, secret, text)
						}
					}
					if len(text) > 1000 || strings.Contains(text, "\n") {
						t.Errorf("%s: error = %q, want one line of at most 1,000 bytes", what, text)
					}
				}
			}

			if name != "gcp" { // GCP uses gRPC, so there is no HTTP response to replace
				echo := string(key) + base64.StdEncoding.EncodeToString(key) + base64.RawURLEncoding.EncodeToString(key) + hex.EncodeToString(key)
				c.broken.Store(&cannedResponse{http.StatusServiceUnavailable, `{"errors":["Vault is sealed"]}`})
				wantErrorKind("it is down", fault.Unavailable, encryptAndDecrypt()...)
				c.broken.Store(&cannedResponse{http.StatusBadGateway, c.secret + echo + strings.Repeat("<p>", 100_000)})
				wantErrorKind("something before it repeats the request", fault.Unavailable, encryptAndDecrypt()[0])
				c.broken.Store(&cannedResponse{http.StatusOK, `{"data":{},"value":7}`})
				wantErrorKind("it answers something else", fault.Unavailable, encryptAndDecrypt()[1])
				c.broken.Store(&cannedResponse{http.StatusOK, strings.Repeat(" ", 2<<20) + "{}"})
				wantErrorKind("it answers without end", fault.Unavailable, encryptAndDecrypt()...)
				c.broken.Store(&cannedResponse{http.StatusFound, "elsewhere"})
				wantErrorKind("it sends on", fault.Unavailable, encryptAndDecrypt()[1])
				c.broken.Store(nil)
			}

			c.hang.Store(true)
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			long, short := c.config, c.config
			long.Timeout, short.Timeout = time.Hour, 200*time.Millisecond
			before, held := c.calls.Load(), make(chan error, 1)
			k := mustOpenIn(ctx, t, long, c.url)
			go func() {
				_, err := k.Decrypt(ctx, wrapped)
				held <- err
			}()
			waittest.Eventually(t, "the service has received the call",
				func() bool { return c.calls.Load() != before || len(held) != 0 })

			_, err = mustOpen(t, short, c.url).Decrypt(t.Context(), wrapped)
			wantErrorKind("it hangs", fault.Unavailable, err)
			if len(held) != 0 {
				t.Errorf("the call with a one-hour timeout returned before the call with a 200 ms timeout, want it still waiting: %v",
					<-held)
			}

			cancel()
			wantErrorKind("the node is stopped meanwhile", fault.Unavailable, <-held)

			c.hang.Store(false)
			_, err = mustOpen(t, c.config, c.missingKeyURL).Encrypt(t.Context(), key)
			if !fault.Is(err, fault.NotFound) && !fault.Is(err, fault.Invalid) {
				t.Errorf("Encrypt with a missing key: error kind = %v, want NotFound or Invalid: %v", fault.KindOf(err), err)
			}

			c.rejectCredentials()
			wantErrorKind("it does not know who comes", fault.Denied, encryptAndDecrypt()...)
		})
	}
}

func mustOpenIn(ctx context.Context, t *testing.T, c kms.Config, raw string) *secrets.Keeper {
	t.Helper()
	mux := new(secrets.URLMux)
	for scheme, opener := range kms.Openers(c) {
		mux.RegisterKeeper(scheme, opener)
	}

	k, err := mux.OpenKeeper(ctx, raw)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = k.Close() })
	return k
}

func TestUnreachableServiceIsRetryable(t *testing.T) {
	all := startFakeClouds(t)
	t.Setenv("VAULT_ADDR", "http://127.0.0.1:1")
	refusingTransport := roundTripper(func(*http.Request) (*http.Response, error) {
		return nil,
			errors.New("connection refused")
	})

	for name, raw := range map[string]string{
		"vault": "hashivault://mesh", "aws": "awskms://alias/mesh?region=eu-west-1", "azure": azureURL,
	} {
		config := kms.Config{Timeout: generousTimeout}
		if name != "vault" {
			config.Transport = refusingTransport
		}
		if _, err := mustOpen(t, config, raw).Decrypt(t.Context(), []byte("x")); !fault.Is(err, fault.Unavailable) {
			t.Errorf("%s: Decrypt with an unreachable service: error kind = %v, want Unavailable: %v",
				name, fault.KindOf(err), err)
		}
	}

	// GCP uses gRPC, so there is no HTTP transport to replace. Its service stops answering instead.
	silent := all["gcp"]
	silent.hang.Store(true)
	config := silent.config
	config.Timeout = 200 * time.Millisecond
	if _, err := mustOpen(t, config, silent.url).Decrypt(t.Context(), []byte("x")); !fault.Is(err, fault.Unavailable) {
		t.Errorf("gcp: Decrypt with a silent service: error kind = %v, want Unavailable: %v", fault.KindOf(err), err)
	}
}

type roundTripper func(*http.Request) (*http.Response, error)

func (f roundTripper) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

func TestInvalidURLsAreRejected(t *testing.T) {
	all := startFakeClouds(t)
	for name, tc := range map[string]struct{ url, wantText string }{
		"aws without a region":            {"awskms://alias/mesh", "region"},
		"aws with an unknown parameter":   {"awskms://alias/mesh?region=eu-west-1&colour=blue", "colour"},
		"aws with a parameter twice":      {"awskms://alias/mesh?region=eu-west-1&region=us-east-1", "region"},
		"azure without a version":         {"azurekeyvault://mesh.vault.azure.net/keys/mesh", "VERSION"},
		"azure on another host":           {"azurekeyvault://mesh.example.com/keys/mesh/1", "invalid keyID"},
		"vault with an unknown parameter": {"hashivault://mesh?colour=blue", "colour"},
		"gcp with an unknown parameter":   {"gcpkms://" + gcpKey + "?colour=blue", "colour"},
	} {
		if _, err := open(t, kms.Config{GCP: all["gcp"].config.GCP}, tc.url); !fault.Is(err, fault.Invalid) ||
			!strings.Contains(err.Error(), tc.wantText) {
			t.Errorf("%s: got error %v, want Invalid containing %q", name, err, tc.wantText)
		}
	}

	t.Setenv("VAULT_ADDR", "")
	if _, err := open(t, kms.Config{}, "hashivault://mesh"); !fault.Is(err, fault.Invalid) ||
		!strings.Contains(err.Error(), "VAULT_ADDR") {
		t.Errorf("open a Vault key without VAULT_ADDR: got error %v, want Invalid naming VAULT_ADDR", err)
	}
}

func TestErrorOmitsCredentialGivenInsteadOfPath(t *testing.T) {
	const pem = "-----BEGIN PRIVATE KEY-----\nhunter2\n-----END PRIVATE KEY-----\n"
	t.Setenv("VAULT_ADDR", "https://127.0.0.1:1")
	t.Setenv("VAULT_CLIENT_CERT", pem)
	t.Setenv("VAULT_CLIENT_KEY", pem)

	_, err := open(t, kms.Config{}, "hashivault://mesh")
	if err == nil || strings.Contains(err.Error(), "hunter2") || !strings.Contains(err.Error(), "VAULT_CLIENT_CERT") {
		t.Errorf("error = %v, want the variable's name without its value", err)
	}
}

func TestDataKeyIsSentOnlyOverTLS(t *testing.T) {
	startFakeClouds(t)
	sent := false
	spy := roundTripper(func(*http.Request) (*http.Response, error) {
		sent = true
		return nil, errors.New("sent")
	})
	t.Setenv("VAULT_ADDR", "http://vault.example.com:8200")

	for name, raw := range map[string]string{
		"vault": "hashivault://mesh", "aws": "awskms://alias/mesh?region=eu-west-1&endpoint=" +
			url.QueryEscape("http://kms.example.com"),
	} {
		_, err := mustOpen(t, kms.Config{Timeout: generousTimeout, Transport: spy}, raw).Encrypt(t.Context(),
			make([]byte, 32))
		if !fault.Is(err, fault.Invalid) || !strings.Contains(err.Error(), "https") || sent {
			t.Errorf("%s: Encrypt over plain HTTP: request sent = %v, error %v; want nothing sent and an Invalid error that mentions https",
				name, sent, err)
		}
	}
}

func TestNoRequestsBeforeURLIsOpened(t *testing.T) {
	all := startFakeClouds(t)
	for _, c := range all {
		kms.Openers(c.config)
	}

	for name, c := range all {
		if c.calls.Load() != 0 {
			t.Errorf("%s received a request before any URL was opened, want none", name)
		}
	}
}
