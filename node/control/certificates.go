package control

import (
	"context"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state/certlist"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// acmeManager obtains certificates. It is implemented by acme.Manager.
type acmeManager interface {
	Wanted(*resource.Configuration) []string
	Warnings() []*iapmeshv1.Warning
}

type certificateServer struct {
	iapmeshv1.UnimplementedCertificateServiceServer
	*Controller
}

// ListCertificates implements CertificateService.
func (s *certificateServer) ListCertificates(
	context.Context, *iapmeshv1.ListCertificatesRequest,
) (*iapmeshv1.ListCertificatesResponse, error) {
	v, err := s.View()
	if err != nil {
		return nil, err
	}
	if v.Config == nil {
		return nil, fault.New(fault.Unavailable, "list certificates: the leader cannot read the configuration")
	}

	mesh := certlist.Mesh{View: v, Now: s.Now(), Secrets: s.Secrets.Member, Files: s.Reports.CertificateFiles}
	if s.ACME != nil {
		mesh.ACMEHosts = s.ACME.Wanted(v.Config)
		mesh.ACMEFailures = s.ACME.Warnings()
	}
	return mesh.List(), nil
}
