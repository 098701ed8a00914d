package acme

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/caddyserver/certmagic"
	"github.com/mholt/acmez/v3/acme"

	"github.com/iapmesh/iapmesh/internal/wait"
)

// errPostponed means that a certificate is due, but may not be ordered now.
var errPostponed = errors.New("the order is postponed")

// renewer obtains and renews the certificate of one host. It replaces certmagic's retries, which exceed the
// CA's limit of failed validations, and give up on a missing certificate after 30 days.
type renewer struct {
	manager  *Manager
	host     string
	files    *storage
	cache    *certmagic.Cache
	issuer   *certmagic.ACMEIssuer
	outgoing handover

	failure failure // zero unless the last attempt failed
	settled bool    // whether settle has succeeded for the current certificate
}

// run keeps the certificate current until ctx is canceled.
func (r *renewer) run(ctx context.Context) {
	r.failure = r.files.loadFailure(ctx, r.failureKey())

	var failingSince time.Time // restarts with the renewer, so that a corrected setting ends a long backoff
	for ctx.Err() == nil {
		err := r.renewIfDue(ctx)
		if err == nil {
			err = r.settle(ctx)
		}

		next := time.Now().Add(renewEach)
		switch {
		case err == nil:
			r.failure, failingSince = failure{}, time.Time{}
			r.manager.succeeded(r.host)
		case errors.Is(err, errPostponed):
			next = r.failure.NotBefore
			r.manager.warn(ctx, r.host, r.failure, next)
		default:
			if failingSince.IsZero() {
				failingSince = time.Now()
			}
			r.failed(ctx, err)
			next = later(r.manager.backoff(failingSince), r.failure.NotBefore)
			r.manager.warn(ctx, r.host, r.failure, next)
		}
		_ = wait.Sleep(ctx, time.Until(next))
	}
}

func (r *renewer) failureKey() string { return failureKey(r.issuer.IssuerKey(), r.host) }

// failed records a failed attempt.
func (r *renewer) failed(ctx context.Context, err error) {
	cost := attemptCost{validations: 2, pause: r.manager.pause} // HTTP-01 and TLS-ALPN-01
	if r.manager.cfg.DNS.On() {
		cost.validations = 1
	}

	if !r.failure.add(err, time.Now(), cost) {
		return
	}
	if err := r.files.storeFailure(ctx, r.failureKey(), r.failure); err != nil {
		r.manager.cfg.Logger.Warn("cannot store a failed ACME attempt; the next leader may retry too early",
			"host", r.host, "error", err)
	}
}

// settle finishes the work for a current certificate: it lets the cache follow the certificate's renewal
// information, and deletes the host's failure and the certificates that are now replaced.
func (r *renewer) settle(ctx context.Context) error {
	if r.settled {
		return nil
	}

	// Remove the previous certificate, or its renewal window would be stored for the new certificate.
	r.cache.RemoveManaged([]certmagic.SubjectIssuer{{Subject: r.host}})
	if _, err := r.config(r.files, nil).CacheManagedCertificate(ctx, r.host); err != nil {
		return err
	}

	obsolete := append(r.outgoing.replaced(r.files), r.files.keys(r.failureKey())...)
	if err := r.files.delete(ctx, obsolete); err != nil {
		return err
	}
	r.settled = true
	return nil
}

// renewIfDue orders a certificate if the host has none, or if its certificate must be replaced.
func (r *renewer) renewIfDue(ctx context.Context) error {
	err := r.attempt(ctx, true)

	// A CA may reject an order because of the certificate that it replaces, for example if that certificate
	// belongs to an earlier account.
	problem, rejected := errors.AsType[acme.Problem](err)
	if rejected && !isValidation(problem) && problem.Type != acme.ProblemTypeRateLimited && r.hasCertificate() {
		return r.attempt(ctx, false)
	}
	return err
}

func (r *renewer) hasCertificate() bool {
	return r.files.find(certmagic.StorageKeys.SiteCert(r.issuer.IssuerKey(), r.host)) != nil
}

// attempt runs certmagic once. If replaces is true, it orders a certificate only if one is due, and tells the
// CA which certificate the order replaces (RFC 9773, section 5). Otherwise it always places a plain order.
func (r *renewer) attempt(parent context.Context, replaces bool) error {
	// certmagic has no way to turn off its retries, so cancel them at the first error.
	ctx, stop := context.WithCancelCause(parent)
	defer stop(nil)

	files := &attemptStorage{storage: r.files, stop: stop}
	metadata := certmagic.StorageKeys.SiteMeta(r.issuer.IssuerKey(), r.host)
	if r.hasCertificate() && r.files.find(metadata) == nil { // the private key is exposed or lost
		files.missing, files.ca = metadata, r.issuer.CA
	}

	config := r.config(files, func(_ context.Context, event string, data map[string]any) error {
		switch event {
		case "cert_obtaining":
			if time.Now().Before(r.failure.NotBefore) {
				return certmagic.ErrNoRetry{Err: errPostponed}
			}
		case "cert_failed":
			err, _ := data["error"].(error)
			stop(err)
		case "cert_obtained":
			r.obtained(parent)
		}
		return nil
	})
	config.DisableARI = !replaces

	// RenewCertAsync blocks despite its name, and also obtains a missing certificate.
	err := config.RenewCertAsync(ctx, r.host, !replaces || files.missing != "")
	if err != nil && ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
}

func (r *renewer) obtained(ctx context.Context) {
	r.settled = false
	r.manager.succeeded(r.host)
	r.manager.cfg.Record(ctx, r.host)
	r.manager.cfg.Logger.Info("certificate obtained", "host", r.host, "issuer", r.issuer.IssuerKey())
}

func (r *renewer) config(files certmagic.Storage, onEvent eventHandler) *certmagic.Config {
	config := newConfig(r.cache, files, onEvent)
	config.Issuers = []certmagic.Issuer{r.issuer}
	return config
}

// attemptStorage is the storage for one attempt. It ends the attempt if a certificate cannot be stored, which
// certmagic does not report as an event.
//
// It also stands in for metadata that was deleted to have a certificate replaced. Without metadata, certmagic
// would not tell the CA which certificate the order replaces.
type attemptStorage struct {
	*storage
	stop    context.CancelCauseFunc
	missing string // key of the deleted metadata, if any
	ca      string // directory URL of the CA that issued the certificate
}

// Store implements certmagic.Storage.
func (s *attemptStorage) Store(ctx context.Context, key string, value []byte) error {
	err := s.storage.Store(ctx, key, value)
	if err != nil {
		s.stop(fmt.Errorf("store the certificate: %w", err))
	}
	return err
}

// Exists implements certmagic.Storage.
func (s *attemptStorage) Exists(ctx context.Context, key string) bool {
	return key == s.missing || s.storage.Exists(ctx, key)
}

// Load implements certmagic.Storage.
func (s *attemptStorage) Load(ctx context.Context, key string) ([]byte, error) {
	if key != s.missing {
		return s.storage.Load(ctx, key)
	}

	issued, err := json.Marshal(acme.Certificate{CA: s.ca})
	if err != nil {
		return nil, err
	}
	return json.Marshal(certmagic.CertificateResource{IssuerData: issued})
}
