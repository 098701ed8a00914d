package kubernetes

import (
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
)

// Prefix begins the names of users and groups in the cluster. So none can be one of the cluster's own, such
// as system:masters.
const Prefix = "iapmesh:"

// Impersonate makes a request one of this user, in these groups. The caller has removed all Impersonate-*
// headers of the client. See https://kubernetes.io/docs/reference/access-authn-authz/user-impersonation/.
func Impersonate(h http.Header, who *identity.Identity, groups []string, requestID string) {
	h[resource.ImpersonateUser] = []string{Prefix + who.Subject}
	for _, g := range groups {
		if resource.FitsHeader(g) { // else the cluster would read the name of another group
			h["Impersonate-Group"] = append(h["Impersonate-Group"], Prefix+g)
		}
	}
	if resource.FitsHeader(who.Email) {
		h["Impersonate-Extra-Email"] = []string{who.Email}
	}
	h["Impersonate-Extra-Request-Id"] = []string{requestID}
}

// renewalMark is in no session token, and may be in a Bearer token (RFC 6750 §2.1).
const renewalMark = "~"

// Credential is what kubectl sends as its Bearer token. It cannot send cookies, so the value of the renewal
// cookie follows the session token. With it, a node keeps a stream open for as long as the sign-in lasts.
func Credential(token, renewal string) string { return token + renewalMark + renewal }

// SplitCredential undoes Credential. Any other token has no renewal.
func SplitCredential(credential string) (token, renewal string) {
	token, renewal, _ = strings.Cut(credential, renewalMark)
	return token, renewal
}
