package adminsession

import "time"

// The console's endpoints for "iapmesh admin login". See docs/protocols.md.
const (
	// PathLogin is where a person signs in and confirms. Its query has ParamKey and, unless the user will paste
	// the code, ParamPort and ParamState.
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
	Audience       string `json:"audience"` // of a Service's token
	RequiresDevice bool   `json:"requires_device"`
}

// Grant is everything that the CLI needs for a profile, except for the key that it generated.
type Grant struct {
	Session   string    `json:"session"`
	Subject   string    `json:"subject"`
	Email     string    `json:"email,omitempty"`
	Role      string    `json:"role"`
	ExpiresAt time.Time `json:"expires_at"`
	Revision  string    `json:"revision"` // from which on nodes accept the certificate

	Mesh         string   `json:"mesh"`
	TrustDomain  string   `json:"trust_domain"`
	ControlNodes []string `json:"control_nodes"`
	Roots        [][]byte `json:"roots"`       // DER
	Certificate  []byte   `json:"certificate"` // DER

	// RevokedNodes has the IDs of control nodes that are no longer trusted, but still have valid certificates.
	RevokedNodes []string `json:"revoked_nodes,omitempty"`
}
