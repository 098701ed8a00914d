package service

import (
	"bytes"
	"cmp"
	"context"
	stdjson "encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/json" // rejects duplicate names and matches names case-sensitively
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/token/claimrule"
	"github.com/iapmesh/iapmesh/internal/token/jwks"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// maxLife is the longest accepted lifetime of a token. A stolen token can be used until it expires, and no
// platform reports when a workload has ended. Kubernetes also replaces each token after a day.
const maxLife = 24 * time.Hour

// backdating is how far a token's issue time may precede the actual time of issue. Entra ID backdates by five
// minutes to allow for slow clocks.
const backdating = 10 * time.Minute

// rules holds the platform token rules of one configuration.
type rules struct {
	config  *resource.Configuration
	by      map[string][]*rule // keyed by issuer without a trailing slash, or by spiffe://DOMAIN
	sources map[*source]bool   // the sources of all rules; true for a SPIFFE trust domain
}

// rule is the compiled form of a resource.PlatformToken.
type rule struct {
	service    *resource.Service
	conditions []condition // sorted by claim
	source     *source
}

// condition requires a claim to have one of several values.
type condition struct {
	claim  string
	values []string
}

// rulesOf returns the compiled rules of a configuration. It caches the result.
func (v *Verifier) rulesOf(config *resource.Configuration) *rules {
	if r := v.rules.Load(); r != nil && r.config == config {
		return r
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	out := &rules{config: config, by: map[string][]*rule{}, sources: map[*source]bool{}}
	for _, name := range slices.Sorted(maps.Keys(config.Services)) {
		s := config.Services[name]
		for i := range s.Tokens {
			t := &s.Tokens[i]
			if t.AdminOnly {
				continue
			}

			r := &rule{service: s, source: v.sourceOf(t)}
			by := strings.TrimSuffix(t.Issuer, "/")
			if t.SPIFFE != "" {
				by = t.TrustDomain().IDString()
				r.conditions = []condition{{"sub", []string{t.SPIFFE}}}
			}
			for _, claim := range slices.Sorted(maps.Keys(t.Claims)) {
				r.conditions = append(r.conditions, condition{claim, t.Claims[claim]})
			}
			out.by[by] = append(out.by[by], r)
			out.sources[r.source] = t.SPIFFE != ""
		}
	}
	v.rules.Store(out)
	return out
}

// about returns the rules that may apply to a token with the given issuer and subject.
func (r *rules) about(issuer, subject string) []*rule {
	found := r.by[strings.TrimSuffix(issuer, "/")]
	if rest, ok := strings.CutPrefix(subject, "spiffe://"); ok {
		domain, _, _ := strings.Cut(rest, "/")
		found = slices.Concat(found, r.by["spiffe://"+domain])
	}
	return found
}

// proof is a platform's token or certificate for a workload, whose signature has been verified.
type proof struct {
	registered jwt.Claims
	claims     map[string]any
	id         string
	signers    []signer
	// certificate is set for a client certificate. It is valid on every host, because its private key never
	// leaves the workload.
	certificate bool

	rules   *rules // the rules against which it was evaluated
	scope   scope
	session *session.Session
	err     error // why session is nil
}

// signer is a platform whose keys verified a proof.
type signer struct {
	source *source
	keys   *jwks.Keys // the platform's keys at the time of verification
}

// stale reports whether a proof must be verified again, because the configuration has changed or a platform
// may have withdrawn the key.
func (p *proof) stale(r *rules) bool {
	return p.rules != r ||
		slices.ContainsFunc(p.signers, func(s signer) bool { return s.source.Known() != s.keys })
}

func (p *proof) signedBy(s *source) bool {
	return slices.ContainsFunc(p.signers, func(by signer) bool { return by.source == s })
}

// admit verifies a token's signature and evaluates the token against the rules. An error means that the token
// is not signed by a platform in the configuration.
func (r *rules) admit(ctx context.Context, token string) (*proof, error) {
	if len(token) > session.MaxToken {
		return nil, ErrNotOurs
	}

	head, rest, _ := strings.Cut(token, ".")
	part, signature, _ := strings.Cut(rest, ".")
	payload, err := session.DecodePart(part)
	if err != nil {
		return nil, ErrNotOurs
	}

	// Use the faster decoder first, because most tokens that belong to applications get no further than this
	// check.
	var names struct {
		Issuer  string `json:"iss"`
		Subject string `json:"sub"`
	}
	if stdjson.Unmarshal(payload, &names) != nil || len(r.about(names.Issuer, names.Subject)) == 0 {
		return nil, ErrNotOurs
	}

	p := &proof{rules: r}
	numbers := json.NewDecoder(bytes.NewReader(payload))
	numbers.SetNumberType(json.UnmarshalJSONNumber)
	if json.Unmarshal(payload, &p.registered) != nil || numbers.Decode(&p.claims) != nil {
		return nil, ErrNotOurs
	}

	candidates := r.about(p.registered.Issuer, p.registered.Subject)
	matching, _ := p.match(candidates)
	ours := !r.scopeOf(p.registered.Audience, candidates).empty()
	signed, err := jose.ParseSignedCompact(token, jwks.Algorithms)
	for _, other := range []string{head, signature} { // go-jose accepts non-canonical base64
		if err == nil {
			_, err = session.DecodePart(other)
		}
	}

	switch {
	case err == nil && !plainType(signed.Signatures[0].Header):
		return nil, ErrNotOurs // a token for another purpose, such as a session or logout token
	case err != nil:
		err = refuse("the token is not signed, or not with an algorithm such as RS256 or ES256")
	default:
		err = p.verify(ctx, signed, candidates, ours)
	}

	if fault.Is(err, fault.Unavailable) && len(p.signers) > 0 && p.mayBeAnother(matching) {
		return nil, err
	}
	if len(p.signers) == 0 {
		if r.scopeOf(p.registered.Audience, matching).empty() || len(matching) == 0 {
			return nil, ErrNotOurs
		}
		return nil, err
	}

	// Exclude the signature from the ID, because ECDSA signatures are malleable.
	p.id = sessionID([]byte(token[:len(head)+1+len(part)]))
	p.session, p.scope, p.err = r.resolve(p)
	return p, nil
}

// plainType reports whether a token's typ header marks no special purpose (RFC 8725 §3.11). Access tokens are
// accepted too, because they are also issued for one host (RFC 9068).
func plainType(h jose.Header) bool {
	typ, ok := h.ExtraHeaders[jose.HeaderType]
	text, _ := typ.(string)
	return !ok || slices.Contains([]string{"jwt", "jose", "at+jwt", "application/at+jwt"}, strings.ToLower(text))
}

// verify finds the platforms whose keys verify the token. There may be several candidates, because Kubernetes
// clusters often share an issuer but have different keys. It fetches keys only for a token that would
// otherwise be accepted.
func (p *proof) verify(ctx context.Context, signed *jose.JSONWebSignature, about []*rule, ours bool) error {
	var tried []*source
	err := error(nil)
	for _, r := range about {
		if slices.Contains(tried, r.source) {
			continue
		}
		tried = append(tried, r.source)
		worth := ours && slices.ContainsFunc(about, func(o *rule) bool {
			return o.source == r.source && o.fits(p.claims)
		})
		switch keys, e := r.source.verify(ctx, signed, worth); {
		case e == nil:
			p.signers = append(p.signers, signer{r.source, keys})
		case worth && (err == nil || fault.Is(e, fault.Unavailable)):
			err = e
		}
	}
	return err
}

// mayBeAnother reports whether all of the best-matching rules belong to platforms whose keys this node lacks.
// In that case the token must not be accepted for a service that matches less well, because a deny rule may
// name the better match.
func (p *proof) mayBeAnother(best []*rule) bool {
	return !slices.ContainsFunc(best, func(r *rule) bool { return r.source.Known() != nil })
}

// resolve determines which service a proof belongs to, and on which hosts it is valid.
func (r *rules) resolve(p *proof) (*session.Session, scope, error) {
	candidates := slices.DeleteFunc(slices.Clone(r.about(p.registered.Issuer, p.registered.Subject)),
		func(o *rule) bool { return !p.signedBy(o.source) })
	best, reason := p.match(candidates)
	if len(best) == 0 {
		return nil, scope{}, fmt.Errorf("%w: %s", ErrNotOurs, reason)
	}

	s := best[0].service
	for _, other := range best {
		if other.service != s {
			return nil, scope{}, refuse("the token fits the services %s and %s: add a claim to the one "+
				"that it is for", s.Name, other.service.Name)
		}
	}

	if p.registered.Expiry == nil {
		return nil, scope{}, refuse("the token does not say when it expires (exp)")
	}
	issued, expires, limit := p.issued(), p.registered.Expiry.Time(), maxLife+backdating
	if p.certificate {
		limit = maxCertificateLife
	}
	if life := expires.Sub(issued); life > limit {
		return nil, scope{}, refuse("the token is valid for %v, but at most %v are allowed: "+
			"ask the platform for a shorter life", life, limit)
	}

	who := identity.Service(s.Name, s.Groups)
	who.AuthTime = issued
	own := slices.DeleteFunc(candidates, func(o *rule) bool { return o.service != s || !o.fits(p.claims) })
	return &session.Session{Identity: who, ID: p.id, IssuedAt: issued, Expires: expires, Proof: p},
		r.scopeOf(p.registered.Audience, own), nil
}

// undated reports whether a token has no issue time, which SPIFFE does not require.
func (p *proof) undated() bool { return p.registered.IssuedAt == nil && p.registered.NotBefore == nil }

// issued returns when the token was issued. An undated token is assumed to be as old as maxLife allows, so
// that revocations apply to it.
func (p *proof) issued() time.Time {
	if p.undated() {
		return p.registered.Expiry.Time().Add(-maxLife)
	}
	return cmp.Or(p.registered.IssuedAt, p.registered.NotBefore).Time()
}

// isFor returns an error if the token is not valid for host, or is not valid yet.
func (p *proof) isFor(host string, now time.Time) error {
	c := &p.registered
	for _, t := range []*jwt.NumericDate{c.IssuedAt, c.NotBefore} {
		if now.Add(keyring.Skew).Before(t.Time()) {
			return refuse("the token is not valid before %s, but it is %s here: check the clocks",
				phrase.Time(t.Time()), phrase.Time(now))
		}
	}

	if now.Add(keyring.Skew).Before(p.issued()) {
		return refuse("the token expires in more than %v: ask the platform for a shorter life", maxLife)
	}
	if p.certificate || p.scope.fixed || slices.Contains(p.scope.hosts, host) {
		return nil
	}

	named := strings.Join(c.Audience, ", ")
	if !p.scope.empty() {
		return refuse("the token is for %.200q, not for https://%s", named, host)
	}
	return fmt.Errorf("%w: it is for %.200q: ask the platform for one for https://%s, or write this "+
		"audience as aud in the Service's claims", ErrNotOurs, named, host)
}

// match returns the rules with the most conditions among those that a token satisfies. If it satisfies none,
// match returns the reason why the closest rule fails.
func (p *proof) match(candidates []*rule) (best []*rule, reason string) {
	var closest *rule
	bestMet, closestMet := 0, -1
	for _, r := range candidates {
		switch met := r.met(p.claims); {
		case met == len(r.conditions) && met > bestMet:
			bestMet, best = met, []*rule{r}
		case met == len(r.conditions) && met == bestMet:
			best = append(best, r)
		case met < len(r.conditions) && met > closestMet:
			closestMet, closest = met, r
		}
	}

	if len(best) > 0 || closest == nil {
		return best, ""
	}
	for _, c := range closest.conditions {
		switch value := claimrule.Find(p.claims, c.claim); {
		case value == nil:
			return nil, fmt.Sprintf("it has no claim %s", c.claim)
		case !c.fits(value):
			return nil, fmt.Sprintf("claim %s: %.200q fits no service", c.claim, fmt.Sprint(value))
		}
	}
	return nil, ""
}

// met returns the number of conditions that claims satisfy.
func (r *rule) met(claims map[string]any) (n int) {
	for i := range r.conditions {
		if r.conditions[i].fits(claimrule.Find(claims, r.conditions[i].claim)) {
			n++
		}
	}
	return n
}

func (r *rule) fits(claims map[string]any) bool { return r.met(claims) == len(r.conditions) }

func (c *condition) fits(claim any) bool { return claimrule.Fits(claim, c.values) }
