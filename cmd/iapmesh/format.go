package main

import (
	"fmt"
	"regexp"
	"strings"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func revisionText(r *iapmeshv1.Revision) string {
	if r == nil {
		return "-"
	}
	return revision.Revision{Epoch: r.Epoch, Index: r.Index}.String()
}

// enumText is an enum's value as the command line writes it: ROLE_CONTROL is control,
// SIGNING_KEY_STATE_VERIFY_ONLY verify-only.
func enumText(value protoreflect.Enum) string {
	names := value.Descriptor().Values()
	prefix, _ := strings.CutSuffix(string(names.ByNumber(0).Name()), "UNSPECIFIED")
	name := names.ByNumber(value.Number())
	if name == nil || value.Number() == 0 {
		return "-"
	}
	return strings.ToLower(strings.ReplaceAll(strings.TrimPrefix(string(name.Name()), prefix), "_", "-"))
}

// stateCell shows a state in its colour.
func stateCell(state string) cell {
	switch state {
	case "active", "alive", "steady":
		return cell{text: state, style: green}
	case "quarantined", "revoked":
		return cell{text: state, style: red}
	case "announced", "install", "pending approval", "prepared", "retiring", "suspended", "use":
		return cell{text: state, style: yellow}
	}
	return cell{text: state, style: dim}
}

func rolesText(roles []iapmeshv1.Role) string {
	var words []string
	for _, r := range roles {
		words = append(words, enumText(r))
	}
	return strings.Join(words, ",")
}

// privateProxy stands for the roles of a private node, and the grants of its key. It is one word in a table.
const privateProxy = "proxy(private)"

func nodeRolesText(n *iapmeshv1.Node) string {
	if n.Private {
		return privateProxy
	}
	return rolesText(n.Roles)
}

func grantsText(k *iapmeshv1.ProvisioningKey) string {
	if k.Private {
		return privateProxy
	}
	return rolesText(k.Grants)
}

// scopeText says what a key is for: nodes, or a service.
func scopeText(k *iapmeshv1.ProvisioningKey) string {
	if k.Service != "" {
		return "for service " + k.Service
	}
	return "grants " + grantsText(k) + ", uses " + usesText(k)
}

func usesText(k *iapmeshv1.ProvisioningKey) string {
	if k.Service != "" {
		return ""
	}
	if k.MaxUses == 0 {
		return fmt.Sprintf("%d, no limit", k.Uses)
	}
	return fmt.Sprintf("%d/%d", k.Uses, k.MaxUses)
}

func adminState(a *iapmeshv1.Admin, now time.Time) string {
	switch {
	case a.RevokedAt != nil:
		return "revoked"
	case a.ExpiresAt == nil || !now.Before(a.ExpiresAt.AsTime()):
		return "expired"
	}
	return "active"
}

// stampText is a time for people: how long ago, or until when.
func stampText(s *timestamppb.Timestamp, now time.Time) string {
	if s == nil {
		return "-"
	}
	if d := now.Sub(s.AsTime()); d >= 0 {
		return spanText(d) + " ago"
	}
	return "in " + spanText(s.AsTime().Sub(now))
}

// spanText is a span in its largest unit.
func spanText(d time.Duration) string {
	if d < time.Second {
		return fmt.Sprintf("%d ms", d.Milliseconds())
	}
	n, _, symbol := phrase.LargestUnit(d)
	return fmt.Sprintf("%d %s", n, symbol)
}

// clockText is a moment, to the second.
func clockText(t time.Time) string { return t.UTC().Format("2006-01-02T15:04:05Z") }

// maxListed is how many nodes with the same trouble get a line each. More share one line, and -o json has
// them all: with autoscaling, there are more each day.
const maxListed = 10

// shellWord quotes a text so that a POSIX shell reads it as one word, and expands nothing in it.
func shellWord(text string) string {
	if plainShellWord.MatchString(text) {
		return text
	}
	return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
}

var plainShellWord = regexp.MustCompile(`^[A-Za-z0-9_./:@,+-]+$`)

// awaitsApproval is keyring's Key.AwaitsApproval, of a message.
func awaitsApproval(k *iapmeshv1.ProvisioningKey) bool {
	return k.State == iapmeshv1.KeyState_KEY_STATE_PENDING && k.NeedsApproval && k.ApprovedAt == nil
}
