package node

import (
	"crypto/tls"
	"fmt"
	"net/url"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/iapmesh/iapmesh/cluster/etcdstore"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/internal/text/pemtext"
	"github.com/iapmesh/iapmesh/internal/wire/localhost"
)

// Store configures where control nodes keep the replicated state. It must be the same on all control nodes of
// a mesh. Other nodes ignore it.
type Store struct {
	// Engine is "raft" (the default) for the store embedded in the control nodes, or "etcd" for an external
	// etcd cluster.
	Engine    string   `yaml:"engine"`
	Endpoints []string `yaml:"endpoints"` // etcd members, such as https://etcd-1.example.com:2379
	TLS       StoreTLS `yaml:"tls"`
	Prefix    string   `yaml:"prefix"` // etcd key prefix, exclusive to this mesh; default /iapmesh/
}

// StoreTLS configures mutual TLS between etcd and the control nodes. All files are in PEM format.
type StoreTLS struct {
	CAFile string `yaml:"ca_file"` // CA of etcd's certificates; default: system roots
	// CertFile is this control node's client certificate. Its common name is the etcd user.
	CertFile string `yaml:"cert_file"`
	KeyFile  string `yaml:"key_file"`
}

// IsEtcd reports whether the replicated state is in etcd.
func (s *Store) IsEtcd() bool { return s.Engine == "etcd" }

func (s *Store) validate() []error {
	var errs []error
	bad := func(field, format string, args ...any) {
		errs = append(errs, diag.FieldError(field, format, args...))
	}

	switch {
	case s.Engine != "" && s.Engine != "raft" && !s.IsEtcd():
		bad("store.engine", " %.40q: expected raft or etcd", s.Engine)
		return errs
	case !s.IsEtcd():
		if len(s.Endpoints) > 0 || s.TLS != (StoreTLS{}) || s.Prefix != "" {
			bad("store", ": endpoints, tls and prefix require engine: etcd")
		}
		return errs
	case len(s.Endpoints) == 0:
		bad("store.endpoints", ": engine etcd requires at least one endpoint")
	}

	for i, e := range s.Endpoints {
		u, err := url.Parse(e)
		if err != nil || u.Host == "" || u.Path != "" || u.User != nil || u.Scheme != "https" &&
			u.Scheme != "http" {
			bad(fmt.Sprintf("store.endpoints[%d]", i), " %.80q: expected https://HOST:PORT", e)
		} else if u.Scheme == "http" && (!localhost.Is(u.Hostname()) || s.TLS != StoreTLS{}) {
			bad(fmt.Sprintf("store.endpoints[%d]", i),
				" %.80q: expected https://; http:// is only allowed for an etcd without TLS on this machine", e)
		}
	}

	if (s.TLS.CertFile == "") != (s.TLS.KeyFile == "") {
		bad("store.tls", ": cert_file and key_file must be set together")
	}
	if s.Prefix != "" && (!strings.HasPrefix(s.Prefix, "/") || !strings.HasSuffix(s.Prefix, "/") ||
		len(s.Prefix) < 3) {
		bad("store.prefix", " %.80q: expected a path that begins and ends with a slash, such as /iapmesh/",
			s.Prefix)
	}
	return errs
}

// EtcdConfig returns the etcd engine's configuration for one control node.
func (s *Store) EtcdConfig(nodeID, address string) (etcdstore.Config, error) {
	c := etcdstore.Config{
		Client: clientv3.Config{Endpoints: s.Endpoints}, Prefix: s.Prefix, NodeID: nodeID, Address: address,
	}
	if strings.HasPrefix(s.Endpoints[0], "http:") {
		return c, nil
	}

	c.Client.TLS = &tls.Config{MinVersion: tls.VersionTLS12}
	if s.TLS.CAFile != "" {
		pem, err := pemtext.ReadFile(s.TLS.CAFile)
		if err != nil {
			return c, diag.FieldError("store.tls.ca_file", ": %w", err)
		}
		c.Client.TLS.RootCAs, err = pemtext.Pool(pem)
		if err != nil {
			return c, diag.FieldError("store.tls.ca_file", " %s: %w", s.TLS.CAFile, err)
		}
	}

	if s.TLS.CertFile != "" {
		// Load the key pair for each connection, so that renewing the certificate requires no restart.
		load := func() (*tls.Certificate, error) {
			cert, err := keypair.Load(s.TLS.CertFile, s.TLS.KeyFile)
			if err != nil {
				return nil, diag.FieldError("store.tls", ": %w", err)
			}
			return &cert.Certificate, nil
		}
		if _, err := load(); err != nil {
			return c, err
		}
		c.Client.TLS.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return load()
		}
	}
	return c, nil
}
