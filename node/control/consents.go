package control

import (
	"context"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// consents manages the consents that users have given to MCP clients. signins.SignIns implements it.
type consents interface {
	ListConsents(context.Context, *iapmeshv1.ListConsentsRequest) (*iapmeshv1.ListConsentsResponse, error)
	EndConsent(ctx context.Context, req *iapmeshv1.EndConsentRequest,
		revoke func(id, subject string) error) error
}

// ListConsents implements ConsentService.
func (m *MeshServer) ListConsents(
	ctx context.Context, req *iapmeshv1.ListConsentsRequest,
) (*iapmeshv1.ListConsentsResponse, error) {
	if _, err := m.callingProxy(ctx); err != nil {
		return nil, err
	}
	return m.Consents.ListConsents(ctx, req)
}

// EndConsent implements ConsentService.
func (m *MeshServer) EndConsent(
	ctx context.Context, req *iapmeshv1.EndConsentRequest,
) (*iapmeshv1.EndConsentResponse, error) {
	node, err := m.callingProxy(ctx)
	if err != nil {
		return nil, err
	}
	return &iapmeshv1.EndConsentResponse{}, m.Consents.EndConsent(ctx, req, func(id, subject string) error {
		return m.Controller.Provision.EndConsent(ctx, node.ID, id, subject)
	})
}
