package userclient

import (
	"context"
	"net/http"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/login/loginapi"
)

// maxApplications is the maximum size, in bytes, of the list of a user's applications.
const maxApplications = 32 << 20

// Applications returns what the user can use or request, as in the portal.
func (c Client) Applications(ctx context.Context) (list loginapi.Applications, err error) {
	var in signIn
	if err := read(signInFile, &in); err != nil {
		return list, err
	}
	token, err := c.token(ctx, in, in.SignInHost)
	if err != nil {
		return list, err
	}

	list, err = c.applications(ctx, in, token.Token)
	if err != nil || !list.Incomplete {
		return list, err
	}

	// The cached token predates a rule for one of the user's groups. A connection would get a new token too.
	// If there is none, the list still says that it is incomplete.
	if fresh, err := c.newToken(ctx, in, in.SignInHost); err == nil {
		return c.applications(ctx, in, fresh.Token)
	}
	return list, nil
}

func (c Client) applications(
	ctx context.Context, in signIn, token string,
) (list loginapi.Applications, err error) {
	address := "https://" + in.SignInHost
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, address+login.PathApplications, http.NoBody)
	if err != nil {
		return list, fault.New(fault.Invalid, "ask %s: %w", in.SignInHost, err)
	}
	if r.Header, err = c.cookies(in, hostName(in.SignInHost), token); err != nil {
		return list, err
	}

	err = c.doUpTo(maxApplications, r, &list)
	if fault.Is(err, fault.NotFound) {
		return list, fault.New(fault.NotFound, "%s runs an older release, which cannot list applications for "+
			"the CLI: open the portal at %s/ instead", in.SignInHost, address)
	}
	return list, err
}
