package resource

import (
	"strings"
	"unicode"

	"github.com/iapmesh/iapmesh/policy"
)

// ImpersonateUser is the header by which Kubernetes learns the user. Without it, a request acts with the
// route's own credential, which may impersonate anybody.
const ImpersonateUser = "Impersonate-User"

// ImpersonatedClaim is the claim that the route puts into ImpersonateUser; empty if there is none.
func (r *Route) ImpersonatedClaim() string {
	for header, claim := range r.Assertion.ClaimHeaders {
		if strings.EqualFold(header, ImpersonateUser) {
			return claim
		}
	}
	return ""
}

// FitsHeader reports whether a name is not empty, and arrives unchanged as the value of a header.
func FitsHeader(name string) bool {
	return name != "" && strings.TrimSpace(name) == name && !strings.ContainsFunc(name, unicode.IsControl)
}

// cannotImpersonate says why the route has no value for ImpersonateUser; empty: no reason is known. A proxy
// also refuses for other empty values, which predictions do not know.
func (r *Route) cannotImpersonate(request *policy.Request) string {
	switch claim := r.ImpersonatedClaim(); {
	case claim == "" && r.Kubernetes == nil:
	case request.Anonymous:
		return "the route sets " + ImpersonateUser + ", and nobody is signed in"
	case r.Kubernetes != nil && !FitsHeader(request.Principal.Subject):
		return "Kubernetes would read the caller's subject as another one"
	case claim == "email" && request.Principal.Email == "":
		return "the route sets " + ImpersonateUser + " to the e-mail address, and the caller has none"
	}
	return ""
}
