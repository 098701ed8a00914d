package login

import (
	"github.com/iapmesh/iapmesh/node/login/internal/accessrequest"
	"github.com/iapmesh/iapmesh/node/login/internal/portal"
	"github.com/iapmesh/iapmesh/node/login/internal/web"
)

// The handlers for these paths and types are in internal packages.

// Paths on the sign-in host.
const (
	PathAccess   = web.PathAccess   // and the name of a temporary group
	PathRequests = web.PathRequests // and the id of a request
)

// The states of an AccessRequest.
const (
	RequestOpen      = accessrequest.RequestOpen
	RequestApproved  = accessrequest.RequestApproved // and in force
	RequestRefused   = accessrequest.RequestRefused
	RequestWithdrawn = accessrequest.RequestWithdrawn
	RequestExpired   = accessrequest.RequestExpired // nobody has answered in time
	RequestEnded     = accessrequest.RequestEnded   // it was approved, and its time is over
)

// AnswerApproveFor, followed by a duration, is the answer that approves a request for less time.
const AnswerApproveFor = accessrequest.AnswerApproveFor

// AccessRequest is the JSON representation of a request for a temporary group.
type AccessRequest = accessrequest.AccessRequest

// RequestDetails is the response at the URL of an AccessRequest.
type RequestDetails = accessrequest.RequestDetails

// WaitingRequests is the response at PathRequests: the requests that the user can answer.
type WaitingRequests = accessrequest.WaitingRequests

// PathClusters lists the Kubernetes clusters that the user of a cookie may open, as Clusters. It is on the
// sign-in host.
const PathClusters = web.PathClusters

// Clusters is the response at PathClusters. It has a host for each route with `kubernetes`, sorted, with the
// port if that is not 443. A route that has only wildcard hosts is left out.
type Clusters = portal.Clusters
