package setup

import (
	"context"
	"crypto/x509"
	"encoding/pem"
	"fmt"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/keypair"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// CertificateSecret is the secret in which setup stores a certificate that was given at the prompt.
const CertificateSecret = "apps-certificate"

// RenewCommand is the command that replaces the certificate in CertificateSecret.
const RenewCommand = "cat CERT KEY | iapmesh set secret " + CertificateSecret + " --file -"

// CopiesCertificate reports whether the first node reads the applications' certificate from files.
func (p *Plan) CopiesCertificate() bool { return p.CertFile != ACME && !p.StoreCertificate }

// storeCertificate stores the chain and the key in the mesh. It encodes them again, because the files may
// contain other blocks, or be one and the same file.
func (p *Plan) storeCertificate(ctx context.Context, client *profile.Client) error {
	pair, err := keypair.Load(p.CertFile, p.KeyFile)
	if err != nil {
		return err
	}
	key, err := x509.MarshalPKCS8PrivateKey(pair.PrivateKey)
	if err != nil {
		return fmt.Errorf("encode the key in %s: %w", p.KeyFile, err)
	}

	var value []byte
	for _, der := range pair.Certificate.Certificate {
		value = append(value, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
	}
	value = append(value, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})...)

	if _, err := profile.Unary(ctx, client, iapmeshv1.ConfigServiceClient.SetSecret,
		&iapmeshv1.SetSecretRequest{Name: CertificateSecret, Value: value}); err != nil {
		return fmt.Errorf("store the certificate: %w", err)
	}
	return nil
}
