// Package auth signs administrators in to the console and the CLI. It is the only part of the console that
// holds the node's key, and the only part whose handlers run without a session.
package auth

import (
	"context"
	"crypto/ed25519"
	"embed"
	"net/http"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"golang.org/x/time/rate"

	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	"github.com/iapmesh/iapmesh/node/signin/login"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

//go:embed templates
var files embed.FS

// Config configures a Handler. See console.Config for the meaning of its fields.
type Config struct {
	Env           *web.Env
	NodeKey       ed25519.PrivateKey
	Login         *login.Direct
	AdminSessions iapmeshv1.AdminSessionServiceClient
	ReportSignIn  func(context.Context, *iapmeshv1.SignIn) error
	Registerer    prometheus.Registerer
}

// Handler serves the sign-in pages, and authenticates requests for all other pages.
type Handler struct {
	cfg       Config
	tokens    adminsession.Tokens
	signIns   *prometheus.CounterVec
	sources   ratelimit.Limiter // limits sign-ins by client network
	callbacks chan struct{}     // a semaphore for reading the responses of identity providers

	expiredForms chan struct{} // a semaphore for returnForm
	nextSlot     atomic.Uint32 // see chooseSlot
}

// New returns a Handler.
func New(cfg Config) *Handler {
	h := &Handler{cfg: cfg, callbacks: make(chan struct{}, maxCallbacks),
		expiredForms: make(chan struct{}, maxExpiredForms),
		sources:      ratelimit.Limiter{Rate: rate.Every(signInEvery), Burst: signInBurst},
		signIns: promauto.With(cfg.Registerer).NewCounterVec(prometheus.CounterOpts{
			Name: "iapmesh_console_sign_ins_total",
			Help: "Sign-ins of administrators at the console, by result: ok, refused (the user has no role, or is " +
				"blocked), failed.",
		}, []string{"result"})}
	for _, result := range []string{"ok", "refused", "failed"} {
		h.signIns.WithLabelValues(result)
	}
	return h
}

// Register adds the routes for signing in and out to mux.
func (h *Handler) Register(mux *http.ServeMux) {
	public := h.cfg.Env.Handler
	mux.Handle("GET "+pathSignIn, public(h.signInByLink))
	mux.Handle("GET "+pathReturn, public(returnToAddress))
	for _, method := range []string{"GET ", "POST "} {
		mux.Handle(method+login.PathCallback, public(h.finishSignIn))
		mux.Handle(method+adminsession.PathLogin, public(h.cliLogin))
		mux.Handle(method+adminsession.PathProfile, public(h.cliProfile))
	}
	mux.Handle("GET "+adminsession.PathSignOut, public(confirmSignOut))
	mux.Handle("POST "+adminsession.PathSignOut, h.Require(signOut))
}
