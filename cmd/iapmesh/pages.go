package main

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxAccessPage is the largest ListAccessRequest.limit.
const maxAccessPage = 10_000

var errNoPaging = fault.New(fault.Conflict,
	"a control node of an older release has answered, and cannot continue the list: upgrade it")

// listSessions lists sessions or consents. Without a name or --all, it lists only the first page.
func listSessions(consents bool) lister {
	return func(ctx context.Context, c *cli, f listFilter) (*listing, error) {
		whole := f.all || f.name() != ""
		req := &iapmeshv1.ListSessionsRequest{Consents: consents, Name: f.name()}
		resp, err := c.sessionPages(ctx, req, whole)
		if err != nil {
			return nil, err
		}

		l := c.newListing(ctx, resp)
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

// sessionPages returns the first page, or all pages as one response.
func (c *cli) sessionPages(
	ctx context.Context, req *iapmeshv1.ListSessionsRequest, whole bool,
) (*iapmeshv1.ListSessionsResponse, error) {
	method := iapmeshv1.SessionServiceClient.ListSessions
	if req.Consents {
		method = listConsents
	}
	out, err := unary(ctx, c, method, req)
	if err != nil {
		return nil, err
	}

	for whole && out.NextPageToken != "" {
		req.PageToken = out.NextPageToken
		page, err := unary(ctx, c, method, req)
		if err != nil {
			return nil, err
		}
		if !page.Paged {
			return nil, errNoPaging
		}

		out.Sessions, out.Consents = append(out.Sessions, page.Sessions...), append(out.Consents, page.Consents...)
		out.Total, out.NextPageToken = uint64(len(out.Sessions)+len(out.Consents)), page.NextPageToken
	}
	return out, nil
}

// unsearched returns an error if a leader that cannot filter or page has cut a list.
func unsearched(resp *iapmeshv1.ListSessionsResponse) error {
	listed := uint64(len(resp.Sessions) + len(resp.Consents))
	if resp.Total <= listed {
		return nil
	}
	return fault.New(fault.Conflict, "the list is incomplete: the leader has an older release, which returns "+
		"only the newest %d of %d. Upgrade the control nodes", listed, resp.Total)
}

// accessPages calls ListAccess until each list has req.Limit users, or ends.
func (c *cli) accessPages(ctx context.Context, req *iapmeshv1.ListAccessRequest) (*iapmeshv1.ListAccessResponse, error) {
	limit := uint64(req.Limit)
	req = proto.CloneOf(req)
	req.Limit = min(req.Limit, maxAccessPage)
	out, err := unary(ctx, c, iapmeshv1.AccessServiceClient.ListAccess, req)
	if err != nil {
		return nil, err
	}

	on := out.OnRequest
	for out.NextPageToken != "" && (lacks(out.Users, out.Allowed, limit) ||
		lacks(on.GetRequesters(), on.GetWithoutApproval()+on.GetWithApproval(), limit)) {
		req.PageToken = out.NextPageToken
		page, err := unary(ctx, c, iapmeshv1.AccessServiceClient.ListAccess, req)
		if err != nil {
			return nil, err
		}
		if !page.Paged {
			return nil, errNoPaging
		}

		out.Users, out.Access = appendUpTo(out.Users, page.Users, limit), appendUpTo(out.Access, page.Access, limit)
		out.Allowed, out.NextPageToken = max(page.Allowed, uint64(len(out.Users))), page.NextPageToken
		if on != nil {
			on.Requesters = appendUpTo(on.Requesters, page.OnRequest.GetRequesters(),
				min(limit, on.WithoutApproval+on.WithApproval))
		}
	}

	out.NextPageToken = "" // it belongs to the last page, which may have been cut
	return out, nil
}

func lacks[T any](list []T, total, limit uint64) bool { return uint64(len(list)) < min(total, limit) }

func appendUpTo[T any](list, more []T, limit uint64) []T {
	list = append(list, more...)
	return list[:min(uint64(len(list)), limit)]
}
