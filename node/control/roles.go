package control

import (
	"cmp"
	"path"
	"strings"
	"unicode"

	"github.com/iapmesh/iapmesh/cluster/rpctable"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// rulesOf returns the rules for an administrator's call. An RPC of the API that has no role in the table
// needs an owner and the leader.
func rulesOf(method string) rpctable.Row {
	if !strings.HasPrefix(method, "/iapmesh.") { // the gRPC health and reflection services
		return rpctable.Row{Role: keyring.Viewer, AnsweredBy: rpctable.AnyNode, PullRequests: true}
	}

	row, _ := rpctable.Of(method)
	row.Role = cmp.Or(row.Role, keyring.Owner)
	return row
}

// neededRole returns the role that a call needs. req is nil for a stream.
func neededRole(rules rpctable.Row, req any) keyring.AdminRole {
	switch r := req.(type) {
	case *iapmeshv1.RevokeRequest:
		if r.Target == iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE ||
			r.Target == iapmeshv1.RevokeTarget_REVOKE_TARGET_SIGNING_KEY {
			return keyring.Owner
		}
	case interface{ GetDryRun() bool }:
		if r.GetDryRun() {
			return keyring.Viewer
		}
	}
	return rules.Role
}

// actionOf converts a method name to lowercase words, such as "revoke key" for RevokeKey.
func actionOf(method string) string {
	var out strings.Builder
	for i, r := range path.Base(method) {
		if unicode.IsUpper(r) && i > 0 {
			out.WriteByte(' ')
		}
		out.WriteRune(unicode.ToLower(r))
	}
	return out.String()
}
