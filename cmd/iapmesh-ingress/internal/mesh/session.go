package mesh

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/internal/userclient"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	signInTimeout = 10 * time.Second
	retryInterval = 5 * time.Second // minimum wait after a failed sign-in, even in a busy cluster

	// renewalInterval is the minimum time between attempts to renew a session that is still valid. A Service
	// can sign in only 250 times per hour.
	renewalInterval = 30 * time.Second
)

// session is a short-lived profile. Its key exists only in memory.
type session struct {
	id      string
	nodes   *profile.Client
	renewAt time.Time
	expires time.Time
}

// ensureSession signs in unless the current session has enough time left.
func (c *Client) ensureSession(ctx context.Context) error {
	now := time.Now()
	valid := c.session != nil && now.Before(c.session.expires)
	if valid && (now.Before(c.session.renewAt) || now.Sub(c.lastSignIn) < renewalInterval) {
		return nil
	}
	if c.signInErr != nil && now.Sub(c.lastSignIn) < retryInterval {
		return c.signInErr
	}

	c.lastSignIn, c.signInErr = now, c.signIn(ctx)
	if c.signInErr != nil && valid {
		c.config.Log.Warn("cannot renew the session", "expires", c.session.expires, "error", c.signInErr)
		return nil
	}
	return c.signInErr
}

func (c *Client) signIn(ctx context.Context) error {
	token, err := c.config.Token(ctx, "iapmesh:admin@"+c.config.TrustDomain)
	if err != nil {
		return err
	}

	p := new(profile.Profile)
	csr, err := profile.NewKey(p)
	if err != nil {
		return err
	}
	grant, err := userclient.Client{Timeout: signInTimeout, Transport: c.config.Transport}.SignInAdmin(ctx,
		userclient.AdminLogin{Console: c.config.Console, CSR: csr, Service: c.config.Service, Token: token})
	if err != nil {
		return fmt.Errorf("sign in as the mesh's Service/%s: %w. %s", c.config.Service, err,
			signInAdvice(err, token))
	}

	at, err := revision.Parse(grant.Revision)
	if err != nil {
		return err
	}
	profile.UseGrant(p, (*profile.Grant)(grant), "")
	nodes, err := p.Dial()
	if err != nil {
		return err
	}

	c.Close()
	c.session = &session{id: grant.Session, nodes: nodes, expires: grant.ExpiresAt,
		renewAt: time.Now().Add(time.Until(grant.ExpiresAt) * 2 / 3)}
	// This revision includes all changes that an earlier process or session applied.
	c.rollout = &iapmeshv1.Rollout{
		Revision: &iapmeshv1.Revision{Epoch: at.Epoch, Term: at.Term, Index: at.Index}}
	c.config.Log.Info("signed in", "session", grant.Session, "role", grant.Role, "expires", grant.ExpiresAt)
	return nil
}

// signInAdvice returns troubleshooting advice for a failed sign-in, because the console gives a rejected
// caller few details.
func signInAdvice(err error, token string) string {
	switch {
	case errors.As(err, new(x509.UnknownAuthorityError)):
		return "Set ingressController.consoleCA in the chart, or --console-ca"
	case fault.Is(err, fault.NotFound):
		return "Use a host from console.hosts in Settings, with the console's port"
	case fault.Is(err, fault.Unavailable):
		return "Check that the console is reachable and the mesh has a leader. If the cluster's token issuer " +
			"is not public, set keys in the Service's token rule"
	}

	var claims jwt.Claims
	parsed, err := jwt.ParseSigned(token,
		[]jose.SignatureAlgorithm{jose.RS256, jose.ES256, jose.ES384, jose.ES512})
	if err != nil || parsed.UnsafeClaimsWithoutVerification(&claims) != nil {
		return editorAdvice
	}
	return fmt.Sprintf("The token has the issuer %s, sub %s and audience %s. If the Service's token rule "+
		"has keys, they must be the cluster's current keys. %s", claims.Issuer, claims.Subject,
		strings.Join(claims.Audience, ", "), editorAdvice)
}

// noteFailure schedules a new sign-in after a failed call. Signing in also refreshes the addresses and CAs of
// the control nodes.
func (c *Client) noteFailure(err error) {
	if fault.Is(err, fault.Unauthenticated) {
		c.session.expires = time.Time{}
	}
	c.session.renewAt = time.Time{}
}

// Close closes the connections to the mesh.
func (c *Client) Close() {
	if c.session != nil {
		_ = c.session.nodes.Close() // no call is in progress
		c.session = nil
	}
}
