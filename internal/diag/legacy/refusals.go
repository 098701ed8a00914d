package legacy

import (
	"net/http"
	"strings"
)

// CountMayRepeat reports whether release 0.6 and earlier may have recorded a refusal with this reason twice:
// in an aggregate count and in a separate record.
func CountMayRepeat(reason string) bool {
	return reason == "unauthenticated" || reason == "invalid_token" || reason == "unknown_key"
}

// Caller extracts the service or key from the reason of a refusal recorded by release 0.6 or earlier. Proxies
// included these names only after verifying the token's signature. For example:
//
//	The token is not valid: key 5xq3k2m7a4vbn6cd: revoked at 2027-01-02T03:04:05Z
//	The token is not valid: service/ci was blocked at 2027-01-02T03:04:05Z: ask an administrator
func Caller(reason string, status int) (subject, key string) {
	if status != http.StatusUnauthorized && status != http.StatusServiceUnavailable {
		return "", ""
	}

	_, cause, _ := strings.Cut(reason, ": ")
	first, rest, _ := strings.Cut(cause, " ")
	if strings.HasPrefix(first, "service/") &&
		(strings.HasPrefix(rest, "was blocked at ") || strings.HasPrefix(rest, "was revoked at ")) {
		return first, ""
	}

	id, _, _ := strings.Cut(rest, " ")
	id = strings.TrimSuffix(id, ":")
	if first == "key" && len(id) == keyIDLength && strings.Trim(id, keyIDAlphabet) == "" {
		return "", id
	}
	return "", ""
}

// The format of keyring.KeyID.
const (
	keyIDLength   = 16
	keyIDAlphabet = "abcdefghijklmnopqrstuvwxyz234567"
)
