package cli

import (
	"fmt"
	"strings"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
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

// EnumText is an enum's value as the command line writes it: ROLE_CONTROL is control,
// SIGNING_KEY_STATE_VERIFY_ONLY verify-only.
func EnumText(value protoreflect.Enum) string {
	names := value.Descriptor().Values()
	prefix, _ := strings.CutSuffix(string(names.ByNumber(0).Name()), "UNSPECIFIED")
	name := names.ByNumber(value.Number())
	if name == nil || value.Number() == 0 {
		return "-"
	}
	return strings.ToLower(strings.ReplaceAll(strings.TrimPrefix(string(name.Name()), prefix), "_", "-"))
}

// StateCell shows a state in its colour.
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

// privateProxy stands for the roles of a private node, and the grants of its key. It is one word in a table.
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

// scopeText says what a key is for: nodes, or a service.
func scopeText(k *iapmeshv1.ProvisioningKey) string {
	if k.Service != "" {
		return "for service " + k.Service
	}
	return "grants " + GrantsText(k) + ", uses " + UsesText(k)
}

// UsesText formats how often a provisioning key has been used.
func UsesText(k *iapmeshv1.ProvisioningKey) string {
	if k.Service != "" {
		return ""
	}
	if k.MaxUses == 0 {
		return fmt.Sprintf("%d, no limit", k.Uses)
	}
	return fmt.Sprintf("%d/%d", k.Uses, k.MaxUses)
}

// AdminState returns "active", "expired" or "revoked".
func AdminState(a *iapmeshv1.Admin, now time.Time) string {
	switch {
	case a.RevokedAt != nil:
		return "revoked"
	case a.ExpiresAt == nil || !now.Before(a.ExpiresAt.AsTime()):
		return "expired"
	}
	return "active"
}

// StampText is a time for people: how long ago, or until when.
func StampText(s *timestamppb.Timestamp, now time.Time) string {
	if s == nil {
		return "-"
	}
	if d := now.Sub(s.AsTime()); d >= 0 {
		return SpanText(d) + " ago"
	}
	return "in " + SpanText(s.AsTime().Sub(now))
}

// SpanText is a span in its largest unit.
func SpanText(d time.Duration) string {
	if d < time.Second {
		return fmt.Sprintf("%d ms", d.Milliseconds())
	}
	n, _, symbol := phrase.LargestUnit(d)
	return fmt.Sprintf("%d %s", n, symbol)
}

// ClockText is a moment, to the second.
func ClockText(t time.Time) string { return t.UTC().Format("2006-01-02T15:04:05Z") }

// MaxListed is how many nodes with the same trouble get a line each. More share one line, and -o json has
// them all: with autoscaling, there are more each day.
const MaxListed = 10

// ShellWord quotes a text so that a POSIX shell reads it as one word, and expands nothing in it.
func ShellWord(text string) string {
	if plainShellWord.MatchString(text) {
		return text
	}
	return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
}

var plainShellWord = lazy.MustCompile(`^[A-Za-z0-9_./:@,+-]+$`)

// AwaitsApproval is keyring's Key.AwaitsApproval, of a message.
func AwaitsApproval(k *iapmeshv1.ProvisioningKey) bool {
	return k.State == iapmeshv1.KeyState_KEY_STATE_PENDING && k.NeedsApproval && k.ApprovedAt == nil
}
