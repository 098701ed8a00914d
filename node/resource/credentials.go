package resource

import (
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/node/resource/headersecret"
)

// literalCredentials finds the credentials in the routes' request_headers.
func (c *Configuration) literalCredentials() (hazards []Hazard) {
	for _, r := range c.Routes {
		hazards = append(hazards, r.literalCredentials()...)
	}
	return hazards
}

func (r *Route) literalCredentials() (hazards []Hazard) {
	for _, name := range slices.Sorted(maps.Keys(r.RequestHeaders)) {
		value := r.RequestHeaders[name]
		if !headersecret.IsCredential(name, value) {
			continue
		}

		hazards = append(hazards, Hazard{
			Code: diag.FindingLiteralSecret, Resource: r.Ref(),
			Subject: fmt.Sprintf("%s %x", strings.ToLower(name), sha256.Sum256([]byte(value))),
			Problem: fmt.Sprintf("request_headers: %s appears to contain a credential, which the configuration and "+
				"its history keep unencrypted", name),
			Remedy: fmt.Sprintf("store the value with \"iapmesh set secret NAME --file FILE\", write "+
				"secret_headers: {%s: NAME}, and rotate the credential if it has been applied", name),
		})
	}
	return hazards
}

// CredentialFindings returns the refusals that a review gives for the credentials of a new route. It needs no
// other resource, and never includes a header's value.
func (r *Route) CredentialFindings() (out finding.List) {
	alone := Configuration{docs: map[Ref]Document{r.Ref(): {Spec: r}}}
	if alone.Accepts(r.Ref(), diag.FindingLiteralSecret) {
		return nil
	}

	for _, h := range r.literalCredentials() {
		out = append(out, h.refusal()...)
	}
	return out
}
