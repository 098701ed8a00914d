package auditread

import iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"

// LastUse classifies what the audit log shows about a user's last access to a route.
type LastUse int

// The values of LastUse.
const (
	UseUnknown    LastUse = iota
	UseIrrelevant         // the user has no access, and no use was found
	UsedAt                // see Access.LastOpenedAt
	NotUsedSince          // see ListAccessResponse.LogSince
)

// LastUseOf classifies one row of a response, for the CLI and the console.
func LastUseOf(resp *iapmeshv1.ListAccessResponse, a *iapmeshv1.Access) LastUse {
	switch {
	case a.LastOpenedAt != nil:
		return UsedAt
	case a.Answer == iapmeshv1.AccessAnswer_ACCESS_ANSWER_NO:
		return UseIrrelevant
	case resp.LogSince != nil:
		return NotUsedSince
	}
	return UseUnknown
}
