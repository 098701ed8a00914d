package admincmd

import (
	"context"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// listSessions lists sessions or consents. Without a name or --all, it lists only the first page.
func listSessions(consents bool) lister {
	return func(ctx context.Context, c *cli.Context, f listFilter) (*listing, error) {
		whole := f.all || f.name() != ""
		req := &iapmeshv1.ListSessionsRequest{Consents: consents, Name: f.name()}
		resp, err := sessionPages(ctx, c, req, whole)
		if err != nil {
			return nil, err
		}

		l := newListing(ctx, c, resp)
		if consents {
			consentsListing(l, resp)
		} else {
			sessionsListing(l, resp)
		}
		if whole {
			l.unsearched = unsearched(resp)
		}
		return l, nil
	}
}

// sessionPages fetches the first page of sessions or, if whole is true, all pages merged into one response.
func sessionPages(
	ctx context.Context, c *cli.Context, req *iapmeshv1.ListSessionsRequest, whole bool,
) (*iapmeshv1.ListSessionsResponse, error) {
	method := iapmeshv1.SessionServiceClient.ListSessions
	if req.Consents {
		method = listConsents
	}
	out, err := cli.Unary(ctx, c, method, req)
	if err != nil {
		return nil, err
	}

	for whole && out.NextPageToken != "" {
		req.PageToken = out.NextPageToken
		page, err := cli.Unary(ctx, c, method, req)
		if err != nil {
			return nil, err
		}
		if !page.Paged {
			return nil, cli.ErrNoPaging
		}

		out.Sessions, out.Consents = append(out.Sessions, page.Sessions...), append(out.Consents, page.Consents...)
		out.Total, out.NextPageToken = uint64(len(out.Sessions)+len(out.Consents)), page.NextPageToken
	}
	return out, nil
}

// unsearched returns an error if the list was truncated by a leader that is too old to filter or paginate.
func unsearched(resp *iapmeshv1.ListSessionsResponse) error {
	listed := uint64(len(resp.Sessions) + len(resp.Consents))
	if resp.Total <= listed {
		return nil
	}
	return fault.New(fault.Conflict, "the list is incomplete: the leader runs an older release, which returns "+
		"only the newest %d of %d. Upgrade the control nodes", listed, resp.Total)
}

// truncatedUsers returns an error if a control node that is too old to paginate has omitted users.
func truncatedUsers(resp *iapmeshv1.ListAccessResponse) error {
	if resp.Counted <= uint64(len(resp.Users)) {
		return nil
	}
	return fault.New(fault.Conflict, "the list is incomplete: a control node runs an older release, which returned "+
		"only %d of %d users. Upgrade the control nodes", len(resp.Users), resp.Counted)
}
