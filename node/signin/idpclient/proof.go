package idpclient

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

// Proof is the verified information that a provider returned about a user.
type Proof struct {
	Who       identity.Identity
	tenant    string // the user's tenant, for a multi-tenant provider
	NoGroups  error  // why Who.Groups is unknown
	noAddress error  // why the user's email address is unknown
	fromGraph bool   // Who.Groups holds object IDs from Microsoft Graph
	unsplit   string // the original group name, if it was split at commas
	// interrupted is true if a follow-up call for the groups or email address failed without being refused.
	interrupted bool
	IDToken     string
	AuthTime    time.Time // auth_time or AuthnInstant, never iat; zero if the provider sent none

	RefreshToken string // empty if the provider issued none
	APIToken     string // used in place of a refresh token for GitHub
	Session      string // the provider's session ID; empty if it sent none
	LoginHint    string // for Attempt.LoginHint; empty if the provider needs none
}

// read builds a Proof from the token endpoint's response. a is nil for the response to a refresh.
func (p *Provider) read(
	ctx context.Context, logger *slog.Logger, a *Attempt, tokens *oauth2.Token, now time.Time,
) (Proof, error) {
	raw, _ := tokens.Extra("id_token").(string)
	c, tenant, err := p.verify(ctx, a, raw, tokens.AccessToken, now)
	if err != nil {
		return Proof{}, fmt.Errorf("provider %s: %w", p.Name, err)
	}

	found := Proof{IDToken: raw, tenant: tenant, RefreshToken: tokens.RefreshToken,
		AuthTime: c.Time("auth_time"), LoginHint: p.loginHint(c)}
	if sid := c.Text("sid"); len(sid) <= signins.MaxProviderSession {
		found.Session = sid
	}
	if found.Who, found.NoGroups, err = p.identityOf(c, tenant); err != nil {
		return Proof{}, err
	}

	// The size is checked after verification, so that the refusal can be audited with the user's name.
	if len(raw) > maxIDToken {
		return Proof{}, fault.New(fault.Unauthenticated, "provider %s: %w", p.Name,
			&OversizedTokenError{Subject: found.Who.Subject, size: len(raw)})
	}

	if a != nil { // a refresh never changes how the user has authenticated
		found.Who.ACR = p.classesOf(c, a.ACR)
		p.InferMFA(&found.Who)
	}
	found.unsplit = c.unsplit(OwnerOf(p.Name, tenant), &p.OIDC)

	if found.NoGroups != nil && p.OIDC.MicrosoftGraph != "" {
		found.askGraph(ctx, p, tokens.AccessToken)
		found.interrupted = fault.Is(found.NoGroups, fault.Unavailable)
	}
	if err := found.askUserInfo(ctx, p, c, tokens.AccessToken); err != nil {
		found.interrupted = found.interrupted || fault.Is(err, fault.Unavailable)
		logger.WarnContext(ctx, "cannot get the claims missing from the ID token from the userinfo endpoint",
			"provider",
			p.Name, "error", err)
	}

	found.noteDistributedAddress(c, &p.OIDC)
	return found, nil
}
