package userclient

import (
	"context"
	"crypto/ed25519"
	"encoding/base64"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"strings"
	"sync/atomic"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	"github.com/iapmesh/iapmesh/node/signin/login"
)

// AdminLogin is a request for a short-lived administrator profile. Set exactly one of Service (together with
// Token), Ask and Show.
type AdminLogin struct {
	Console string // host and port
	CSR     []byte // certificate signing request for the profile's key

	Service, Token string

	// Ask shows the user a URL to open on any computer, and returns the code that they paste.
	Ask func(address string) (string, error)
	// Show opens a URL in a browser on this computer.
	Show func(address string)
}

// SignInAdmin signs a user or service in to the console. It does not store any credentials.
func (c Client) SignInAdmin(ctx context.Context, l AdminLogin) (*adminsession.Grant, error) {
	// Fetch the options first, so that a mistyped host does not receive the token and the user does not sign in
	// for nothing.
	options, err := c.adminOptions(ctx, l.Console)
	if err != nil {
		return nil, err
	}

	form := url.Values{adminsession.ParamCSR: {base64.RawURLEncoding.EncodeToString(l.CSR)}}
	if l.Service != "" {
		form.Set(adminsession.ParamService, l.Service)
		form.Set(adminsession.ParamToken, l.Token)
	} else {
		from, err := l.obtainCode(ctx, options)
		if err != nil {
			return nil, err
		}
		form.Set(adminsession.ParamCode, from.code)
		form.Set(login.ParamProof, from.proof)
	}

	grant := new(adminsession.Grant)
	err = c.post(ctx, l.Console, adminsession.PathProfile, form, nil, grant)
	if fault.Is(err, fault.Unavailable) && ctx.Err() == nil {
		// The leader may have changed, so retry once. The retry may reuse the token because it has the same key,
		// whereas running the command again could not.
		err = c.post(ctx, l.Console, adminsession.PathProfile, form, nil, grant)
	}
	if err != nil {
		return nil, err
	}
	return grant, nil
}

func (c Client) adminOptions(ctx context.Context, console string) (options adminsession.Options, err error) {
	var responded atomic.Bool
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GotFirstResponseByte: func() { responded.Store(true) },
	})
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+console+adminsession.PathProfile, nil)
	if err != nil {
		return options, fault.New(fault.Invalid, "ask %s: %w", console, err)
	}

	err = c.do(r, &options)
	switch {
	case err != nil && !responded.Load():
		return options, err
	// The host may be an application rather than a console. Hide its error, which would wrongly advise signing
	// in as a user.
	case err != nil, options.Audience == "":
		return options, fault.New(fault.NotFound, "found no console with CLI login at %s", console)
	case !options.Enabled:
		return options, adminsession.ErrCommandLineOff
	}
	return options, nil
}

// obtainCode has the user sign in and confirm in a browser, and returns the resulting code.
func (l AdminLogin) obtainCode(ctx context.Context, options adminsession.Options) (callback, error) {
	csr, err := keyring.ParseCSR(l.CSR)
	if err != nil {
		return callback{}, err
	}
	address := func(query url.Values) string {
		query.Set(adminsession.ParamKey, keyring.AdminID(csr.PublicKey.(ed25519.PublicKey)))
		return "https://" + l.Console + adminsession.PathLogin + "?" + query.Encode()
	}

	if l.Ask == nil {
		return listenForCode(ctx, func(query url.Values) { l.Show(address(query)) })
	}
	if options.RequiresDevice {
		return callback{}, fault.New(fault.Denied, "administrators must use a managed device: run the command on "+
			"that device, without --no-browser (if it has no display variable, add --no-browser=false)")
	}

	code, err := l.Ask(address(url.Values{}))
	if err == nil && strings.TrimSpace(code) == "" {
		err = fault.New(fault.Invalid, "no code was entered: in a CI job, use --service and --token-file")
	}
	return callback{code: strings.TrimSpace(code)}, err
}
