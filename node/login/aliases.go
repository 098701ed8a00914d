package login

import (
	"github.com/iapmesh/iapmesh/node/login/internal/accessrequest"
	"github.com/iapmesh/iapmesh/node/login/internal/portal"
	"github.com/iapmesh/iapmesh/node/login/internal/web"
)

// This file re-exports paths and types whose handlers are in internal packages.

// Paths on the sign-in host.
const (
	PathAccess   = web.PathAccess   // followed by the name of a temporary group
	PathRequests = web.PathRequests // followed by the ID of an access request
)

// The states of an AccessRequest.
const (
	RequestOpen      = accessrequest.RequestOpen
	RequestApproved  = accessrequest.RequestApproved // approved and currently in force
	RequestRefused   = accessrequest.RequestRefused
	RequestWithdrawn = accessrequest.RequestWithdrawn
	RequestExpired   = accessrequest.RequestExpired // not answered in time
	RequestEnded     = accessrequest.RequestEnded   // approved, but the membership has expired
)

// AnswerApproveFor is the prefix of an answer that approves a request for less time than requested. It is
// followed by a duration.
const AnswerApproveFor = accessrequest.AnswerApproveFor

// AccessRequest is the JSON representation of a request for a temporary group.
type AccessRequest = accessrequest.AccessRequest

// RequestDetails is the JSON response served at an AccessRequest's URL.
type RequestDetails = accessrequest.RequestDetails

// WaitingRequests is the JSON response served at PathRequests. It lists the requests that the user can
// approve or refuse.
type WaitingRequests = accessrequest.WaitingRequests

// PathClusters is the endpoint on the sign-in host that lists the Kubernetes clusters that the signed-in user
// may access. It responds with Clusters.
const PathClusters = web.PathClusters

// Clusters is the JSON response served at PathClusters. It lists one host for each Kubernetes route, sorted,
// including the port unless it is 443. Routes that have only wildcard hosts are omitted.
type Clusters = portal.Clusters
