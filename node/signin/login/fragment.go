package login

import (
	"crypto/sha256"
	"encoding/base64"
	"html/template"
	"net/http"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
)

// Browsers never send a URL's #fragment to the server. They preserve it across redirects, but lose it at the
// first rendered page, such as a provider's login form. A script on the sign-in host therefore saves it in
// the tab's sessionStorage first. After the sign-in, the script appends it to the redirect back to the
// application. No server ever sees the fragment (docs/decisions/0052).

const (
	paramFragment = "fragment" // set on the sign-in URL once the script has run
	fragmentSaved = "saved"
	fragmentNone  = "none"
)

// fragmentScript saves the fragment if the link has data-saved, and otherwise restores it. It keeps a
// fragment saved by an earlier attempt for the same URL, because the user may have timed out at the provider.
const fragmentScript = `const link = document.querySelector("a"), {key, saved} = link.dataset
let to = link.href
link.hidden = true
setTimeout(() => link.hidden = false, 3000)
try {
  if (saved && location.hash) sessionStorage.setItem(key, location.hash)
  const fragment = sessionStorage.getItem(key)
  if (fragment) to = saved || to + fragment
  if (!saved) sessionStorage.removeItem(key)
} catch {
  to += location.hash
}
location.replace(to)`

// fragmentPage runs fragmentScript. It does not use package page, whose pages isolate a window from its
// opener, because applications that sign users in through a popup need the opener.
var fragmentPage = lazy.Parse(parseHTML, `<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta name="color-scheme" content="light dark">
<title>Sign in</title>
<noscript><meta http-equiv="refresh" content="0; url={{.To}}"></noscript></head>
<body><a href="{{.To}}" data-key="{{.Key}}" data-saved="{{.Saved}}">Continue to sign in</a>
<script>`+fragmentScript+`</script></body></html>
`) // read-only

func parseHTML(text string) *template.Template { return template.Must(template.New("").Parse(text)) }

// runsScripts reports whether a request comes from a browser tab. Clients that only follow redirects may
// imitate a browser's other headers, but they do not accept Brotli, which they would have to decode.
func runsScripts(r *http.Request) bool {
	return r.Method == http.MethodGet && r.Header.Get("Sec-Fetch-Dest") == "document" && page.Wanted(r) &&
		strings.Contains(strings.Join(r.Header["Accept-Encoding"], ","), "br")
}

// saveFragment responds to a browser with the script that saves the fragment and then reloads the sign-in
// page. It reports whether it wrote a response.
func (v *visit) saveFragment(t web.Target, query url.Values) (answered bool) {
	if query.Has(paramFragment) || !runsScripts(v.HTTP) {
		return false
	}
	reloadURL := v.SignInURL(web.PathSignIn, query) + "&" + paramFragment + "="
	v.writeFragmentPage(t, reloadURL+fragmentNone, reloadURL+fragmentSaved)
	return true
}

// redirectBack sends the browser back toward the requested page via the URL to, restoring any saved fragment.
func (v *visit) redirectBack(asked request, to string) {
	if asked.Fragment {
		v.writeFragmentPage(asked.Target, to, "")
		return
	}
	v.Redirect("sign_in", to)
}

func (v *visit) writeFragmentPage(t web.Target, to, saved string) {
	sum := sha256.Sum256([]byte(fragmentScript))
	h := v.Writer.Header()
	h.Set(page.ResponseHeader, "sign_in")
	h.Set("Content-Type", "text/html; charset=utf-8")
	h.Set("Content-Security-Policy", "default-src 'none'; script-src 'sha256-"+
		base64.StdEncoding.EncodeToString(sum[:])+
		"'; form-action 'none'; base-uri 'none'; frame-ancestors 'none'")
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Cache-Control", "no-store")
	h.Set("Referrer-Policy", "no-referrer")
	// The storage key depends on the target, so that no application receives another application's fragment.
	data := struct{ To, Saved, Key string }{to, saved, stateHash(t.Host, t.URI)}
	_ = fragmentPage().Execute(v.Writer, data) // fails only if the client has disconnected
}
