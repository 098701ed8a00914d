package identity

import (
	"fmt"
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// objectID matches an Entra ID object ID, such as 3f2504e0-4f89-11d3-9a0c-0305e82c3301.
var objectID = lazy.MustCompile(`^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$`)

// GroupFormat is the form in which a provider reports groups. The zero value accepts every name.
type GroupFormat struct {
	Tenant   bool // PROVIDER/TENANT/GROUP, from a multi-tenant issuer
	ObjectID bool // GROUP is an object ID, as Microsoft Graph reports it
}

// Check returns an error if a group name used in a policy can never match a group in this format.
func (f GroupFormat) Check(group string) error {
	_, name, _ := strings.Cut(group, "/")
	if f.Tenant {
		var hasTenant bool
		if _, name, hasTenant = strings.Cut(name, "/"); !hasTenant {
			return fmt.Errorf("the provider is multi-tenant: write group %.80q as PROVIDER/TENANT/GROUP", group)
		}
	}

	if f.ObjectID && !objectID.MatchString(name) {
		return fmt.Errorf("replace group %.80q with its lowercase object ID, because Microsoft Graph, which "+
			"lists the groups of users in more than 200 groups, reports no names", group)
	}
	return nil
}
