package adminsession

import "github.com/iapmesh/iapmesh/cluster/profile"

// The console's endpoints for "iapmesh admin login". See docs/contributing/protocols.md.
const (
	// PathLogin is the page where a person signs in and confirms the CLI login. Its query contains ParamKey
	// and, unless the user will paste the code, ParamPort and ParamState.
	PathLogin = "/cli/login"
	// PathProfile describes the login on GET, with [Options]. On POST, it exchanges a code or a token for a
	// [Grant].
	PathProfile = "/cli/profile"
)

// The query parameters of PathLogin, and the form fields of PathProfile.
const (
	ParamKey   = "key" // keyring.AdminID of the CLI's public key
	ParamPort  = "port"
	ParamState = "state"

	ParamCSR     = "csr" // DER, in unpadded base64url
	ParamCode    = "code"
	ParamService = "service"
	ParamToken   = "token"
)

// Options tells the CLI what a login needs, before the user is sent to the browser.
type Options struct {
	Enabled        bool   `json:"enabled"`
	Audience       string `json:"audience"` // the audience required in a Service's token
	RequiresDevice bool   `json:"requires_device"`
}

// Grant is the response to a successful login. It must stay in this package, because package userclient
// exposes it.
type Grant profile.Grant
