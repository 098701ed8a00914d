package console_test

import (
	"crypto/ed25519"
	"net/http"
	"net/http/httptest"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console"
	"github.com/iapmesh/iapmesh/node/console/internal/session"
	"github.com/iapmesh/iapmesh/node/console/internal/web/webtest"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestEveryFormKeepsItsInputAfterTheSessionExpires(t *testing.T) {
	t.Parallel()
	public, key, _ := ed25519.GenerateKey(nil)
	_, foreignKey, _ := ed25519.GenerateKey(nil)
	view := webtest.NewRequest("/", map[string]*keyring.Node{"n": {ID: "n", PublicKey: public,
		State: keyring.NodeActive, Roles: []keyring.Role{keyring.RoleControl}}}, nil).View
	view.Config.Settings = new(resource.Settings)
	view.Config.Settings.Console.Hosts = []string{"example.com"}
	handler := console.HandlerOf(console.New(console.Config{Views: fixedView{view}, Now: time.Now}))

	post := func(path, site, text string, signer ed25519.PrivateKey) string {
		token, err := session.Sign("n", signer, session.TypeSession, session.Session{ID: "s", Subject: "dev/ana",
			Revision: revision.Revision{Epoch: 1, Index: 1}.String(), Expires: 1})
		if err != nil {
			t.Fatal(err)
		}

		w := httptest.NewRecorder()
		r := httptest.NewRequest(http.MethodPost, path, strings.NewReader("yaml="+url.QueryEscape(text)))
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		r.Header.Set("Sec-Fetch-Site", site)
		r.Header.Set("Sec-Fetch-Dest", "document")
		r.AddCookie(&http.Cookie{Name: session.Cookie, Value: token})
		handler.ServeHTTP(w, r)
		if w.Code != http.StatusForbidden {
			t.Errorf("%s: status %d, want 403", path, w.Code)
		}
		return w.Body.String()
	}

	const edit = "name: my-edit\ntitle: \"><marquee>"
	for _, pattern := range allPatterns() {
		if path, ok := strings.CutPrefix(pattern, "POST "); ok {
			page := consolePage{html: post(path, "same-origin", edit, key)}
			if page.field(t, "yaml") != edit || strings.Contains(page.html, "<marquee>") {
				t.Errorf("%s does not return the input as text: %s", path, page.html)
			}
		}
	}

	const path, reload = "/access/new", "reload this page"
	for name, tc := range map[string]struct{ page, want string }{
		"another origin": {post(path, "same-site", edit, key), "cross-origin request"},
		"invalid cookie": {post(path, "same-origin", edit, foreignKey), reload},
		"private key":    {post(path, "same-origin", "-----BEGIN PRIVATE KEY-----\n"+edit, key), reload},
	} {
		if strings.Contains(tc.page, "my-edit") || !strings.Contains(tc.page, tc.want) {
			t.Errorf("%s: want the text %q and the input not echoed, got: %s", name, tc.want, tc.page)
		}
	}
}

// Only the browser insists on a reason, because scripts may post the forms without one.
func TestOnlyBrowserRequiresNonBlankReason(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	owner := signIn(t, mesh, mesh.In("eu-west"), ana)
	shown := owner.posts("/access/change", "file", openBilling)
	shown.formSays(t, http.StatusOK, `name="reason" value="" maxlength="160" pattern=".*\S.*"`)

	owner.changes("/access/change", "do", "apply", "again", shown.field(t, "again"),
		"bases", shown.field(t, "bases"), "reason", "")
}

func TestLongestReasonThatTheFieldAllowsIsAccepted(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	owner := signIn(t, mesh, mesh.In("eu-west"), ana)
	owner.appliesPreview(owner.submitsForm("/access/route/billing/grant", "group", "dev/engineering"))

	// An undo has the least room, because its reason gets a prefix.
	undo := owner.submitsForm(regexp.MustCompile(`/access/history/[\d.]+`).FindString(owner.sees("/access/history", "<b>why</b>").html))
	limit := must.Get(strconv.Atoi(regexp.MustCompile(`maxlength="(\d+)"`).FindStringSubmatch(undo.html)[1]))
	owner.posts("/access/change", append([]string{"reason", strings.Repeat("語", limit)}, owner.confirmation(undo)...)...).
		formSays(t, http.StatusSeeOther)
}

func TestRefusedCLISignInCanBeCancelled(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	mesh.SetConsoleRoles("owners: [dev/engineering], command_line: true")
	user := signedOutUser(t, mesh, mesh.In("eu-west"))
	const state = "state=0123456789abcdef"
	link := user.at.Console(adminsession.PathLogin + "?key=u-aaaaaaaaaaaaaaaa&port=4000&" + state)

	mesh.Eventually("the refusal page links back to the CLI with access_denied", func() bool {
		page := user.read(user.browser.SignIn(t.Context(), link, bob, mesh.Password(bob)))
		return strings.Contains(page.html, `href="http://127.0.0.1:4000/?error=access_denied&amp;`+state)
	})
}
