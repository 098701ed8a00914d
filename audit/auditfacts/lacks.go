package auditfacts

import "github.com/iapmesh/iapmesh/audit"

// Lack is a set of facts that a record does not have, although a search may need them.
type Lack uint8

// These flags identify information that a search may need but that is missing from an audit record, for
// example because an older release wrote the record.
const (
	// LacksActor marks an outcome of release 0.6 or earlier. Only its decision names the user, source and keys.
	LacksActor Lack = 1 << iota
	// LacksSource marks an administrator's change, or an event, without a source address.
	LacksSource
	// LacksExactCount marks a refusal count from release 0.6 or earlier, which may include refusals that also
	// have their own record.
	LacksExactCount
	// LacksRoutes marks an apply whose list of changes was too long for one record.
	LacksRoutes
	// LacksTarget marks an administrator's revocation of a session that does not name the session's user.
	LacksTarget
	// LacksTargetEmail marks an action on a user, such as an unblock, that names only the user's subject.
	LacksTargetEmail
	// LacksService marks a refused token of release 0.6 or earlier, whose record names only the service's key.
	LacksService
)

// NeedsDecision reports whether a record is an outcome that lacks the fields of its request. [CopyRequest]
// fills them in.
func NeedsDecision(r *audit.Record) bool {
	return r.Kind == audit.KindOutcome && !r.DecisionID.IsZero() && r.SourceIP == "" && r.Host == "" &&
		r.Method == "" && r.Actor.Subject == "" && r.Actor.ProvisioningKey == ""
}

// countMayRepeat reports whether a count of refusals may include refusals that also have their own record.
// Release 0.6 and earlier recorded some refusals in both ways, and set no decision in counts.
func countMayRepeat(r *audit.Record) bool {
	reason := r.Refusals.Reason
	return r.Decision == "" &&
		(reason == "unauthenticated" || reason == "invalid_token" || reason == "unknown_key")
}
