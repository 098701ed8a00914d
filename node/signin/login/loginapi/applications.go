package loginapi

// The types of an Application, apart from the schemes of gateways, such as resource.SchemeSSH.
const (
	TypeWeb = "web"
	TypeMCP = "mcp"
	TypeTCP = "tcp"
)

// Applications is the JSON response served at login.PathApplications. It names only the routes, servers and
// accounts that the user can use or request. Its commands are quoted for a POSIX shell.
type Applications struct {
	Applications []Application `json:"applications"`        // sorted by title
	SSHSetup     string        `json:"ssh_setup,omitempty"` // the Setup of all applications, as one command
	Groups       []Group       `json:"requestable_groups,omitempty"`
	// Incomplete is set if the policies name groups that the user's token does not cover yet.
	Incomplete bool `json:"incomplete,omitempty"`
}

// Application is a route that the user can use or request.
type Application struct {
	Name        string   `json:"name"`
	Title       string   `json:"title,omitempty"`
	Description string   `json:"description,omitempty"`
	Type        string   `json:"type"`
	Address     string   `json:"address"`       // HOST:PORT for TCP; a fleet's host is a wildcard
	URL         string   `json:"url,omitempty"` // for TypeWeb and TypeMCP
	Databases   []string `json:"databases,omitempty"`
	Setup       string   `json:"setup,omitempty"` // a command to run once before the first connection
	Note        string   `json:"note,omitempty"`  // how to adapt or continue the commands
	Access      []Access `json:"access"`          // never empty; entries without a Condition come first
}

// Access says that the user can use each of the accounts on each of the servers, under one condition.
type Access struct {
	Condition
	Accounts []string `json:"accounts,omitempty"` // only for SSH and databases
	// Servers is set for a fleet. If the fleet does not list its servers, it may hold patterns, such as web-*,
	// from which the policies can still exclude servers.
	Servers []string `json:"servers,omitempty"`
	// Commands has one command for each account, with the first server or database. A tcp:// route has one
	// command, and a website has none.
	Commands []string `json:"commands,omitempty"`
}

// Condition is what the user must do before they have access. The zero value means that they have access now.
type Condition struct {
	Request       string `json:"request,omitempty"` // the name of the Group to request
	StepUp        string `json:"step_up,omitempty"` // the value for iapmesh login --step-up
	StepUpCommand string `json:"step_up_command,omitempty"`
}

// Group is a temporary group that the user may request.
type Group struct {
	Name        string `json:"name"`
	Description string `json:"description,omitempty"`
	Emergency   bool   `json:"emergency,omitempty"` // requests need no approval
	// State is RequestApproved for a member, and otherwise RequestOpen while a request is waiting.
	State   string   `json:"state,omitempty"`
	Opens   []string `json:"opens,omitempty"` // titles of the applications that the group applies to
	Command string   `json:"command"`         // requests the group; the user replaces REASON
}
