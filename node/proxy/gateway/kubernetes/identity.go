package kubernetes

import (
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
)

// Prefix is prepended to user and group names in the cluster, so that they cannot collide with the cluster's
// own names, such as system:masters.
const Prefix = "iapmesh:"

// Impersonate sets the headers that make a request act as the given user and groups. The caller must have
// removed the client's Impersonate-* headers. See
// https://kubernetes.io/docs/reference/access-authn-authz/user-impersonation/.
func Impersonate(h http.Header, who *identity.Identity, groups []string, requestID string) {
	h[resource.ImpersonateUser] = []string{Prefix + who.Subject}
	for _, g := range groups {
		if resource.FitsHeader(g) { // otherwise the cluster would read a different group name
			h["Impersonate-Group"] = append(h["Impersonate-Group"], Prefix+g)
		}
	}
	if resource.FitsHeader(who.Email) {
		h["Impersonate-Extra-Email"] = []string{who.Email}
	}
	h["Impersonate-Extra-Request-Id"] = []string{requestID}
}

// renewalMark is a separator that never occurs in a session token, but is valid in a Bearer token (RFC 6750
// §2.1).
const renewalMark = "~"

// Credential returns the Bearer token for kubectl: the session token followed by the value of the renewal
// cookie, since kubectl cannot send cookies. The renewal value lets a node keep a stream open for as long as
// the sign-in lasts.
func Credential(token, renewal string) string { return token + renewalMark + renewal }

// SplitCredential is the inverse of Credential. For any other token, renewal is empty.
func SplitCredential(credential string) (token, renewal string) {
	token, renewal, _ = strings.Cut(credential, renewalMark)
	return token, renewal
}
