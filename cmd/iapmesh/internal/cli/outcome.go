package cli

import (
	"path"
	"slices"
	"strings"
	"sync"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// outcomes records the changes that a command has made, so that they can be reported if the command fails.
type outcomes struct {
	mu      sync.Mutex
	applied *profile.Change  // the last change that succeeded
	unknown []profile.Change // the changes that may have been applied
}

// NoteChange records a change for [Context.Report]. Calls through [Context.Client] are recorded automatically.
func (c *Context) NoteChange(change profile.Change) {
	o := &c.outcomes
	o.mu.Lock()
	defer o.mu.Unlock()

	// If a command retries a request, the last call determines the outcome.
	o.unknown = slices.DeleteFunc(o.unknown, func(old profile.Change) bool { return old.Request == change.Request })
	if change.Unknown {
		o.unknown = append(o.unknown, change)
	} else {
		o.applied = &change
	}
}

func (c *Context) outcomeUnknown() bool {
	c.outcomes.mu.Lock()
	defer c.outcomes.mu.Unlock()
	return len(c.outcomes.unknown) > 0
}

// reportOutcome tells the user which changes were or may have been applied although the command failed.
func (c *Context) reportOutcome(interrupted bool) {
	c.outcomes.mu.Lock()
	defer c.outcomes.mu.Unlock()

	flags := ""
	if c.ProfileRef != "" {
		flags = " --profile " + shell.Quote(c.ProfileRef)
	}
	var commands []string
	for _, change := range c.outcomes.unknown {
		commands = append(commands, CommandThatShows(change))
	}
	for _, command := range slices.Compact(commands) {
		c.Note("The outcome is unknown: the change may have been applied. To check: %s%s", command, flags)
	}
	if interrupted && len(commands) == 0 && c.outcomes.applied != nil {
		c.Note("A change was applied before the interruption. To see it: %s%s", CommandThatShows(*c.outcomes.applied), flags)
	}
}

// CommandThatShows returns a command that the user can run to check whether a change was applied.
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
	case "AdminService", "OwnerRecoveryService":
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
	case "ControlService":
		return "iapmesh status"
	}
	return "iapmesh query audit" // shows every change, but requires an aggregator
}
