package web

import (
	"github.com/iapmesh/iapmesh/node/signin/oauth"
)

// Prefix is the prefix of every path that the mesh serves on an application's host.
const Prefix = "/.iapmesh/"

// Paths shared by several packages.
const (
	PathSignIn      = Prefix + "sign_in"
	PathTogether    = Prefix + "sign_in/together"
	PathReturn      = Prefix + "return/" // followed by the ID of a long URL
	PathSignOut     = Prefix + "sign_out"
	PathCommandLine = Prefix + "command_line"

	PathRoutes       = Prefix + "routes"       // the portal
	PathApplications = Prefix + "applications" // the portal's list, as JSON
	PathClusters     = Prefix + "clusters"
	PathAccess       = Prefix + "access/"   // followed by the name of a temporary group
	PathRequests     = Prefix + "requests/" // followed by the ID of an access request

	PathClients = oauth.Prefix + "clients"
	// PathConsent is followed by the name of a route, which determines the providers that the user can choose.
	PathConsent = oauth.Prefix + "consent/"
)

// AccountOther is the value of the parameter "account" that makes PathSignIn let the user switch accounts.
const AccountOther = "other"
