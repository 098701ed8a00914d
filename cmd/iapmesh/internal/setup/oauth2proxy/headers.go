package oauth2proxy

import "strings"

const usernameHeader = "X-Forwarded-Preferred-Username"

// headers converts the options that tell the application who the user is.
func (c *converter) headers() {
	explicit := c.has("pass_basic_auth") || c.has("pass_user_headers")
	basic, user := c.flag("pass_basic_auth", true), c.flag("pass_user_headers", true)
	emailAsUser := c.flag("prefer_email_to_user", false)
	if !basic && !user {
		return
	}

	var notes []string
	headers := map[string]string{"X-Forwarded-User": "email", "X-Forwarded-Groups": "groups"}
	if !emailAsUser {
		headers["X-Forwarded-User"], headers["X-Forwarded-Email"] = "subject", "email"
		notes = append(notes, "the value of X-Forwarded-User now begins with "+c.plan.ProviderName()+"/")
	}

	// oauth2-proxy omits the header for a user without the claim, whereas the mesh refuses that user. So a
	// configuration that only inherits the default does not get the header.
	switch {
	case c.kind == "github":
		notes = append(notes, "X-Forwarded-Groups lists a team as ORG/TEAM instead of ORG:TEAM")
	case c.kind == "google": // it sends no username
	case explicit:
		c.plan.Details.UsernameClaim, headers[usernameHeader] = "preferred_username", "username"
		notes = append(notes, "users whose preferred_username is missing or reserved, such as admin, are now "+
			"refused. If the application does not read "+usernameHeader+", remove that header from the route")
	default:
		notes = append(notes, "there is no "+usernameHeader+". If the application reads it, set "+
			"pass_user_headers = true and import again")
	}

	c.plan.Details.ClaimHeaders = headers
	if len(notes) > 0 {
		c.note("pass_user_headers", strings.Join(notes, "; "))
	}
}
