package login

import (
	"crypto/sha256"
	"encoding/base64"
	"html/template"
	"net/http"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/login/internal/web"
	"github.com/iapmesh/iapmesh/node/page"
)

// Browsers never send the #fragment of an address. They carry it through redirects, and lose it at the first
// page, such as a provider's form. So before that, a script on the sign-in host puts it into the tab's
// sessionStorage, and after the sign-in, one appends it to the redirects that lead back. No server gets
// to see it (docs/decisions/0052).

const (
	paramFragment = "fragment" // of the sign-in page: the script has run
	fragmentSaved = "saved"
	fragmentNone  = "none"
)

// fragmentScript saves the fragment if the link has data-saved, and otherwise restores it. What an earlier
// attempt for the same address has saved is kept: the user may have been too slow at the provider.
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

// fragmentPage is not one of package page. These cut a window off from its opener, and applications that sign
// users in in a popup need that link.
var fragmentPage = lazy.Parse(parseHTML, `<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta name="color-scheme" content="light dark">
<title>Sign in</title>
<noscript><meta http-equiv="refresh" content="0; url={{.To}}"></noscript></head>
<body><a href="{{.To}}" data-key="{{.Key}}" data-saved="{{.Saved}}">Continue to sign in</a>
<script>`+fragmentScript+`</script></body></html>
`) // never written

func parseHTML(text string) *template.Template { return template.Must(template.New("").Parse(text)) }

// runsScripts reports whether a request comes from a browser's tab. Programs that only follow redirects may
// copy a browser's other headers, but they do not ask for Brotli, which they would have to decode.
func runsScripts(r *http.Request) bool {
	return r.Method == http.MethodGet && r.Header.Get("Sec-Fetch-Dest") == "document" && page.Wanted(r) &&
		strings.Contains(strings.Join(r.Header["Accept-Encoding"], ","), "br")
}

// saveFragment answers a browser with the script, which asks for this sign-in page again.
func (v *visit) saveFragment(t web.Target, query url.Values) (answered bool) {
	if query.Has(paramFragment) || !runsScripts(v.HTTP) {
		return false
	}
	again := v.SignInURL(web.PathSignIn, query) + "&" + paramFragment + "="
	v.writeFragmentPage(t, again+fragmentNone, again+fragmentSaved)
	return true
}

// leadBack sends the browser to an address that leads to what was asked for, with its fragment.
func (v *visit) leadBack(asked request, to string) {
	if asked.Fragment {
		v.writeFragmentPage(asked.target(), to, "")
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
	// The key names the target, so that no application gets the fragment of another.
	data := struct{ To, Saved, Key string }{to, saved, stateHash(t.Host, t.URI)}
	_ = fragmentPage().Execute(v.Writer, data) // it fails only if the client has disconnected
}
