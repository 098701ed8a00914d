package webhook

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
)

// secrets decrypts the secrets of the proxies' recipient group. It is implemented by seal.Member.
type secrets interface {
	Open(s *keyring.Snapshot, group, name string) ([]byte, error)
}

// target is a webhook with its URL decrypted.
type target struct {
	url    string
	format string
	// checksum identifies the URL and format. It is short because every node stores it.
	checksum uint32
	err      error // why nothing can be sent; if not nil, only format is set
}

// is reports whether t and other are the same webhook. The zero target matches nothing.
func (t target) is(other target) bool {
	return t.url != "" && t.url == other.url && t.format == other.format
}

// open decrypts and validates the URL of a webhook.
func open(from secrets, s *keyring.Snapshot, hook resource.Webhook) target {
	t := target{format: cmp.Or(hook.Format, "slack")}
	secret, err := from.Open(s, keyring.GroupProxies, keyring.UserSecret(hook.Secret))
	address := strings.TrimSpace(usertext.SecretLine(secret))
	switch {
	case fault.Is(err, fault.NotFound):
		t.err = fault.New(fault.NotFound, "there is no secret %s", hook.Secret)
	case err != nil:
		t.err = fmt.Errorf("read the secret %s: %w", hook.Secret, err)
	case !isPrivate(address):
		t.err = fault.New(fault.Invalid, "the secret %s is not a URL that begins with https://", hook.Secret)
	default:
		sum := sha256.Sum256([]byte(t.format + " " + address))
		t.url, t.checksum = address, binary.BigEndian.Uint32(sum[:])
	}
	return t
}

// CheckURL returns an error if a webhook's secret exists but does not contain a usable URL.
func CheckURL(from secrets, s *keyring.Snapshot, hook resource.Webhook) error {
	if err := open(from, s, hook).err; fault.Is(err, fault.Invalid) {
		return fmt.Errorf("its webhook cannot receive messages: %w. To fix it, run \"%s\"", err,
			phrase.SetSecret(hook.Secret))
	}
	return nil
}

// isPrivate reports whether address is a URL that protects requests from eavesdropping: either https, or http
// to a loopback address.
func isPrivate(address string) bool {
	u, err := url.Parse(address)
	if err != nil || u.Hostname() == "" || strings.Contains(address, " ") {
		return false
	}
	ip, _ := netip.ParseAddr(u.Hostname())
	return u.Scheme == "https" || u.Scheme == "http" && ip.IsLoopback()
}

// result is the outcome of one delivery attempt.
type result struct {
	status     int           // HTTP status code; 0 if there was no response
	reason     string        // why the message was not accepted; empty on success
	retryAfter time.Duration // delay requested by the receiver
}

func (r result) accepted() bool { return r.reason == "" }

// post sends one message. The result never includes the HTTP client's error text, which would reveal the URL
// or its host.
func (t target) post(ctx context.Context, client *http.Client, body []byte, now func() time.Time) result {
	if t.err != nil {
		return result{reason: t.err.Error()}
	}

	req, err := http.NewRequestWithContext(ctx, http.MethodPost, t.url, bytes.NewReader(body))
	if err != nil {
		return result{reason: "its URL is not valid"}
	}
	req.Header.Set("Content-Type", "application/json")

	resp, err := client.Do(req)
	switch {
	case resp != nil: // resp is also set for a rejected redirect
		defer resp.Body.Close()
		return resultOf(resp, t.url, now())
	case errors.As(err, new(*net.DNSError)):
		return result{reason: "its host name is not found"}
	case errors.As(err, new(*tls.CertificateVerificationError)):
		return result{reason: "its certificate is not trusted"}
	}
	return result{reason: "it cannot be reached, or does not answer in time"}
}
