package cli

import (
	"path"
	"slices"
	"strings"
	"sync"

	"github.com/iapmesh/iapmesh/internal/profile"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// outcomes remembers what a command has changed, so that a failure can say so. Each change is represented by
// the command that shows it.
type outcomes struct {
	mu      sync.Mutex
	applied string   // the last change that succeeded
	unknown []string // the changes that may have been applied
}

func (c *Context) noteChange(change profile.Change) {
	if change.Unknown {
		c.MayHaveChanged(CommandThatShows(change))
		return
	}

	c.outcomes.mu.Lock()
	defer c.outcomes.mu.Unlock()
	c.outcomes.applied = CommandThatShows(change)
}

// MayHaveChanged records a change with an unknown outcome, and the command that shows it. If the running command
// fails, [Context.Report] prints both. Calls through [Context.Client] are recorded automatically.
func (c *Context) MayHaveChanged(command string) {
	c.outcomes.mu.Lock()
	defer c.outcomes.mu.Unlock()
	if !slices.Contains(c.outcomes.unknown, command) {
		c.outcomes.unknown = append(c.outcomes.unknown, command)
	}
}

// ConfirmChange records that the last change with an unknown outcome was found to be applied.
func (c *Context) ConfirmChange() {
	o := &c.outcomes
	o.mu.Lock()
	defer o.mu.Unlock()
	if last := len(o.unknown) - 1; last >= 0 {
		o.applied, o.unknown = o.unknown[last], o.unknown[:last]
	}
}

func (c *Context) outcomeUnknown() bool {
	c.outcomes.mu.Lock()
	defer c.outcomes.mu.Unlock()
	return len(c.outcomes.unknown) > 0
}

// reportOutcome tells the user of a failed command about changes that the error could hide.
func (c *Context) reportOutcome(interrupted bool) {
	c.outcomes.mu.Lock()
	defer c.outcomes.mu.Unlock()

	flags := ""
	if c.ProfileRef != "" {
		flags = " --profile " + c.ProfileRef
	}
	for _, command := range c.outcomes.unknown {
		c.Note("The outcome is unknown: the change may have been applied. To check: %s%s", command, flags)
	}
	if interrupted && len(c.outcomes.unknown) == 0 && c.outcomes.applied != "" {
		c.Note("A change was applied before the interruption. To see it: %s%s", c.outcomes.applied, flags)
	}
}

// CommandThatShows returns the command that shows whether a change was applied.
func CommandThatShows(change profile.Change) string {
	if r, ok := change.Request.(*iapmeshv1.RevokeRequest); ok {
		switch r.Target {
		case iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE:
			return "iapmesh get nodes --all"
		case iapmeshv1.RevokeTarget_REVOKE_TARGET_SIGNING_KEY:
			return "iapmesh get session-keys"
		}
	}

	switch path.Base(change.Method) {
	case "RotateSigningKeys", "RotateSSHCA":
		return "iapmesh get session-keys"
	case "RotateAuthority":
		return "iapmesh get authorities"
	case "RotateGossipKey":
		return "iapmesh describe gossip-key"
	case "RotateRecipientGroup":
		return "iapmesh get recipient-groups"
	case "Apply", "DeleteResource":
		return "iapmesh history"
	}

	switch strings.TrimPrefix(path.Dir(change.Method), "/iapmesh.v1.") {
	case "KeyService", "RotationService":
		return "iapmesh get keys"
	case "ConfigService", "RegionSecretService":
		return "iapmesh get secrets"
	case "RevocationService":
		return "iapmesh get revocations"
	case "AdminService":
		return "iapmesh get admins"
	case "NodeService", "NodeRoleService":
		return "iapmesh get nodes --all"
	case "MembershipService":
		return "iapmesh get memberships"
	case "ConnectionService":
		return "iapmesh get connections"
	case "SnapshotService":
		return "iapmesh get restore"
	case "HistoryService":
		return "iapmesh get lost-changes"
	case "AuditLossService":
		return "iapmesh verify audit"
	case "ControlService", "FeatureService":
		return "iapmesh status"
	}
	return auditCommand
}

// auditCommand shows every change, but needs an aggregator.
const auditCommand = "iapmesh query audit"
