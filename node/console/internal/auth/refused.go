package auth

import (
	"context"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
)

// refusalLookupTimeout limits the lookup in refreshRefused, so that the console stays usable while the user
// directory is loading or unavailable.
const refusalLookupTimeout = 2 * time.Second

// refreshRefused reports whether the provider has refused to refresh one of the user's sign-ins since the
// user last signed in. The provider's cached session could then belong to a deleted account. The console
// cannot see the proxies' cookies, so it does not know which browser was refused.
func refreshRefused(r *web.Request, who identity.Identity) bool {
	if p := r.View.Config.Providers[who.Provider()]; p == nil || !p.CanReauthenticate() {
		return false
	}

	ctx, cancel := context.WithTimeout(r.Context(), refusalLookupTimeout)
	defer cancel()
	known, err := r.Directory(ctx)
	if err != nil {
		return false
	}

	for _, user := range known.Find(who.Subject) {
		if user.Subject == who.Subject {
			return user.SignIn().GetProviderEndedAt() != nil
		}
	}
	return false
}
