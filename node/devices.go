package node

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"net/http"
	"time"

	"github.com/iapmesh/iapmesh/node/internal/drain"
	"github.com/iapmesh/iapmesh/node/login"
	"github.com/iapmesh/iapmesh/node/proxy"
)

// choiceWait is how long a handshake may take, during which a person may have to choose a certificate.
const choiceWait = 2 * time.Minute

// checkDevices serves listen.device, where browsers show the certificates of their devices.
func (a *assembly) checkDevices(ctx context.Context, signIn *login.Login, own proxy.Certificate) error {
	if a.config.Listen.Device == "" {
		return nil
	}
	l, err := a.listenForUsers(ctx, "listen.device", a.config.Listen.Device)
	if err != nil {
		return err
	}
	s := &http.Server{
		Handler: a.sampleCertificates(signIn.ServeDevice), ReadTimeout: choiceWait, WriteTimeout: choiceWait,
		MaxHeaderBytes: 16 << 10,
		ErrorLog:       slog.NewLogLogger(a.logger.Handler(), slog.LevelDebug), // handshakes that were given up
	}
	s.SetKeepAlivesEnabled(false) // each check has a handshake of its own
	server := drain.New(s, l)
	secure := tls.NewListener(l, &tls.Config{
		MinVersion: tls.VersionTLS12,
		GetConfigForClient: func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
			if answer := a.issued.Challenge(hello); answer != nil {
				return answer, nil
			}
			return a.deviceTLS(own), nil
		},
	})
	a.front = append(a.front, part{"checks of devices", func(ctx context.Context) error {
		if err := a.membership.Await(ctx); err != nil {
			return err
		}
		return server.Run(ctx, func() error { return s.Serve(secure) }, func() {}) // no handler waits for anything
	}})
	return nil
}

// sampleCertificates collects the device certificates from which the leader learns the addresses of CRLs.
func (a *assembly) sampleCertificates(next http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if r.TLS != nil && len(r.TLS.PeerCertificates) > 0 {
			a.deviceSamples.Add(a.source.Load(), r.TLS.PeerCertificates[0].Raw, a.env.Now())
		}
		next(w, r)
	}
}

// deviceTLS is the same for every name that a client asks for. It offers no HTTP/2, whose connections
// browsers reuse for other hosts, and no resumption, which would skip the proof of the key.
func (a *assembly) deviceTLS(own proxy.Certificate) *tls.Config {
	c := &tls.Config{MinVersion: tls.VersionTLS12, GetCertificate: own.GetCertificate,
		NextProtos: []string{"http/1.1"}, SessionTicketsDisabled: true}
	view := a.source.Load()
	if view == nil || len(view.Config.DeviceCAs) == 0 { // without names, browsers would offer all certificates
		return c
	}
	// The handshake does not verify the certificate: a page can say what is wrong with it, and an alert cannot.
	c.ClientAuth, c.ClientCAs = tls.RequestClientCert, x509.NewCertPool()
	for _, ca := range view.Config.DeviceCAs {
		c.ClientCAs.AddCert(ca.Certificate)
	}
	return c
}
