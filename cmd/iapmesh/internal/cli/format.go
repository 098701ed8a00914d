package cli

import (
	"fmt"
	"strings"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// RevisionText formats a revision, or returns "-" for nil.
func RevisionText(r *iapmeshv1.Revision) string {
	if r == nil {
		return "-"
	}
	return revision.Revision{Epoch: r.Epoch, Index: r.Index}.String()
}

// EnumText returns the command-line spelling of an enum value. For example, ROLE_CONTROL becomes "control",
// and SIGNING_KEY_STATE_VERIFY_ONLY becomes "verify-only".
func EnumText(value protoreflect.Enum) string {
	names := value.Descriptor().Values()
	prefix, _ := strings.CutSuffix(string(names.ByNumber(0).Name()), "UNSPECIFIED")
	name := names.ByNumber(value.Number())
	if name == nil || value.Number() == 0 {
		return "-"
	}
	return strings.ToLower(strings.ReplaceAll(strings.TrimPrefix(string(name.Name()), prefix), "_", "-"))
}

// StateCell returns a table cell that shows a state in the appropriate color.
func StateCell(state string) Cell {
	switch state {
	case "active", "alive", "steady":
		return Cell{Text: state, Style: Green}
	case "quarantined", "revoked":
		return Cell{Text: state, Style: Red}
	case "announced", "install", "pending approval", "prepared", "retiring", "suspended", "use":
		return Cell{Text: state, Style: Yellow}
	}
	return Cell{Text: state, Style: Dim}
}

// RolesText formats roles as one word, such as "control,proxy".
func RolesText(roles []iapmeshv1.Role) string {
	var words []string
	for _, r := range roles {
		words = append(words, EnumText(r))
	}
	return strings.Join(words, ",")
}

// privateProxy is displayed in place of a private node's roles and its key's grants. It has no spaces, so
// that it is one word in a table.
const privateProxy = "proxy(private)"

// NodeRolesText formats the roles of a node.
func NodeRolesText(n *iapmeshv1.Node) string {
	if n.Private {
		return privateProxy
	}
	return RolesText(n.Roles)
}

// GrantsText formats the roles that a provisioning key grants.
func GrantsText(k *iapmeshv1.ProvisioningKey) string {
	if k.Private {
		return privateProxy
	}
	return RolesText(k.Grants)
}

// scopeText describes what a key is for: joining nodes, or a service.
func scopeText(k *iapmeshv1.ProvisioningKey) string {
	if k.Service != "" {
		return "for service " + k.Service
	}
	return "grants " + GrantsText(k) + ", uses " + UsesText(k)
}

// UsesText formats how many times a provisioning key has been used, and its limit.
func UsesText(k *iapmeshv1.ProvisioningKey) string {
	if k.Service != "" {
		return ""
	}
	if k.MaxUses == 0 {
		return fmt.Sprintf("%d, no limit", k.Uses)
	}
	return fmt.Sprintf("%d/%d", k.Uses, k.MaxUses)
}

// AdminState returns an administrator's state for display: "active", "expired" or "revoked".
func AdminState(a *iapmeshv1.Admin, now time.Time) string {
	switch {
	case a.RevokedAt != nil:
		return "revoked"
	case a.ExpiresAt == nil || !now.Before(a.ExpiresAt.AsTime()):
		return "expired"
	}
	return "active"
}

// StampText formats a timestamp relative to now, such as "5 s ago" or "in 5 s". It returns "-" for nil.
func StampText(s *timestamppb.Timestamp, now time.Time) string {
	if s == nil {
		return "-"
	}
	if d := now.Sub(s.AsTime()); d >= 0 {
		return phrase.Short(d) + " ago"
	}
	return "in " + phrase.Short(s.AsTime().Sub(now))
}

// MaxListed is the maximum number of nodes with the same problem that each get their own line. Beyond that
// they share one line, because with autoscaling the list grows every day. -o json lists them all.
const MaxListed = 10

// AwaitsApproval reports whether a key is waiting for approval. It mirrors keyring.Key.AwaitsApproval for the
// API message.
func AwaitsApproval(k *iapmeshv1.ProvisioningKey) bool {
	return k.State == iapmeshv1.KeyState_KEY_STATE_PENDING && k.NeedsApproval && k.ApprovedAt == nil
}
