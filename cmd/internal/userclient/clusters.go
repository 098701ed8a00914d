package userclient

import (
	"context"
	"net/http"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/login/loginapi"
)

// Clusters returns the hosts of the Kubernetes clusters that the user can currently access.
func (c Client) Clusters(ctx context.Context) ([]string, error) {
	var in signIn
	if err := read(signInFile, &in); err != nil {
		return nil, err
	}

	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+in.SignInHost+login.PathClusters,
		http.NoBody)
	if err != nil {
		return nil, fault.New(fault.Invalid, "ask %s: %w", in.SignInHost, err)
	}
	if r.Header, err = c.asBrowser(ctx, in, in.SignInHost, hostName(in.SignInHost)); err != nil {
		return nil, err
	}

	var found loginapi.Clusters
	switch err := c.do(r, &found); {
	case fault.Is(err, fault.NotFound):
		return nil, fault.New(fault.NotFound, "%s runs a release that cannot list clusters: specify a "+
			"cluster's host",
			in.SignInHost)
	case err != nil:
		return nil, err
	}

	for i, host := range found.Hosts {
		if found.Hosts[i], err = ParseHost(host); err != nil {
			return nil, err
		}
	}
	return found.Hosts, nil
}
