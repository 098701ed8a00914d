package resource

import (
	"strings"
	"unicode"

	"github.com/iapmesh/iapmesh/policy"
)

// ImpersonateUser is the header that identifies the user to Kubernetes. Without it, a request acts with the
// route's own credential, which may impersonate any user.
const ImpersonateUser = "Impersonate-User"

// ImpersonatedClaim returns the claim that the route sends in ImpersonateUser, or "" if there is none.
func (r *Route) ImpersonatedClaim() string {
	for header, claim := range r.Assertion.ClaimHeaders {
		if strings.EqualFold(header, ImpersonateUser) {
			return claim
		}
	}
	return ""
}

// FitsHeader reports whether name is non-empty and can be sent unchanged as a header value.
func FitsHeader(name string) bool {
	return name != "" && strings.TrimSpace(name) == name && !strings.ContainsFunc(name, unicode.IsControl)
}

// cannotImpersonate returns the reason why the route has no value for ImpersonateUser, or "" if no reason is
// known. A proxy also refuses a request whose value is empty for other reasons, which predictions cannot
// detect.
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
