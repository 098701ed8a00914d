package console_test

import (
	"context"
	"fmt"
	"html"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/dev/mdm"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// startPeopleMesh starts a mesh with the DeviceAuthority laptops and an entrance. User ana is an owner, and
// bob is a viewer.
func startPeopleMesh(t *testing.T) *nodetest.Mesh {
	t.Helper()
	mesh := nodetest.StartWithConsole(t, "eu-west")
	mesh.Apply(fmt.Sprintf(`{kind: DeviceAuthority, name: laptops, id: serial, ca: %q}
---
{kind: Settings, name: mesh, issuer: 'https://%[2]s', sign_in_host: %[2]s, device_url: 'https://%s:1',
 entrance: 'entrance.localhost:1', console: {hosts: [%s], owners: [dev/engineering], viewers: [dev/finance]}}`,
		must.Get(mdm.New("Laptops")).PEM(), nodetest.SignInHost, nodetest.DeviceHost, nodetest.ConsoleHost))
	return mesh
}

// blockMoreThanAPage blocks PREFIX/item-00 to PREFIX/item-50, and checks that the list at path shows each
// of them on the right page.
func (a *consoleUser) blockMoreThanAPage(target iapmeshv1.RevokeTarget, prefix, path string) {
	a.t.Helper()
	var names []string
	for i := range 51 {
		names = append(names, fmt.Sprintf("%s/item-%02d", prefix, i))
		must.Do(a.t, a.mesh.Try(func(ctx context.Context, c grpc.ClientConnInterface, o ...grpc.CallOption) error {
			_, err := iapmeshv1.NewRevocationServiceClient(c).Revoke(ctx,
				&iapmeshv1.RevokeRequest{Target: target, Value: names[i], Block: true}, o...)
			return err
		}))
	}

	a.sees(path+"?q=ITEM-", "1 to 50 of 51", "Blocked")
	pages := a.pages(path + "?q=ITEM-")
	for i, name := range names {
		if !strings.Contains(pages[i/50].text, name) || strings.Contains(pages[1-i/50].text, name) {
			a.t.Errorf("want %s only on page %d of %s", name, 1+i/50, path)
		}
	}
}

func TestUserListSupportsSearchAndPagination(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	user := mesh.In("eu-west").SignIn(bob)
	a := signIn(t, mesh, mesh.In("eu-west"), ana)

	a.sees("/users", "2 users", "dev/engineering", bob)
	a.sees("/users?q=BOB@", "1 of 2 users matches", user.Subject+" Active", "dev/finance")
	a.sees("/users?q=nobody%ff", "0 of 2 users match", "No users found")

	a.changes("/sessions/block?user="+bob, "do", user.Subject)
	a.sees("/users?q="+bob, "1 of 2 users matches", user.Subject+" Blocked")
	a.blockMoreThanAPage(iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, "dev", "/users")

	// Only bob is known to get auth_time from the provider.
	a.sees(a.changes("/sessions", "do", "unblock", "value", "dev/item-00"), "iapmesh delete revocation dev/item-00")
	if got := a.sees(a.changes("/sessions", "do", "unblock", "value", user.Subject)); strings.Contains(got.text, "auth_time") {
		t.Errorf("the page after unblocking bob warns about auth_time, want no warning: %s", got.text)
	}
}

func TestBlockIsShownAndNeverReplacedUnseen(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	user := mesh.In("eu-west").SignIn(bob)
	a := signIn(t, mesh, mesh.In("eu-west"), ana)
	const confirm, profile = "/sessions/block?user=" + bob, "/access/user?q=" + bob

	a.sees(confirm, "Block "+bob+"?")
	a.changes(confirm, "do", user.Subject, "reason", "<b>left")
	a.sees(profile, "Blocked by "+ana, "Reason: “<b>left”")

	// This form was opened before the first block.
	stale := a.posts(confirm, "do", user.Subject, "reason", "stolen laptop").formSays(t, http.StatusConflict,
		bob+" is already blocked", "Reason: “<b>left”", "replaces the block's reason", `value="stolen laptop"`)

	a.changes(confirm, "do", user.Subject, "reason", "stolen laptop", "value", stale.field(t, "value"))
	a.sees(profile, "Reason: “stolen laptop”")
	a.changes(confirm, "do", user.Subject, "reason", "stolen laptop") // the second half of a double click
}

func TestUserPageLinksShowOnlyThatUsersData(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	west := mesh.In("eu-west")
	user := west.SignIn(bob)
	west.EventuallyServes(user)
	west.EventuallyServes(west.SignIn(mallory))
	a := signIn(t, mesh, west, ana)
	a.sees("/sessions", bob, mallory)
	a.sees("/audit", bob, mallory)

	page := a.sees("/access/user?q="+bob, bob+" can access")
	for text, want := range map[string]string{
		"Their sessions":     "End session of " + bob,
		"Their devices":      bob + " has 0 devices",
		"Their connections":  "get connections --user " + user.Subject,
		"Their recordings":   "get recordings --user " + user.Subject,
		"What they accessed": "--user " + bob,
	} {
		link := regexp.MustCompile(`href="([^"]*)">` + text).FindStringSubmatch(page.html)
		if link == nil {
			t.Fatalf("the user's page has no link labeled %q: %s", text, page.text)
		}
		if got := a.sees(html.UnescapeString(link[1]), want); strings.Contains(got.text, mallory) {
			t.Errorf("the page linked as %q shows another user, want only bob: %s", text, got.text)
		}
	}

	a.sees("/sessions?user=ob@example.com", "has 0 sessions") // not a substring search
}

func TestDeviceListBlocksAndUnblocks(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := startPeopleMesh(t)
	owner, viewer := signIn(t, mesh, mesh.In("eu-west"), ana), signIn(t, mesh, mesh.In("eu-west"), bob)
	const device = "laptops/<i>a&b"
	confirm := "/devices/block?device=" + url.QueryEscape(device)

	owner.sees(owner.get("/devices/block?device=nameless").Header.Get("Location"), "expected AUTHORITY/ID")
	owner.sees(owner.get("/devices/block?device=phones/1").Header.Get("Location"), `no DeviceAuthority "phones"`)
	owner.sees(confirm, "Block "+device+"?", "No known sign-in used this device", "connections are closed",
		"a renewed certificate escapes")
	page := owner.sees(owner.changes(confirm, "do", "block", "reason", "<b>lost"), device, "Blocked", "<b>lost")
	if !strings.Contains(page.html, `href="/audit?device=`+url.QueryEscape(device)) {
		t.Errorf("the device list has no link to the device's audit records: %s", page.html)
	}

	for path, do := range map[string]string{confirm: "block", "/devices": "unblock"} {
		if got := viewer.sees(path, device, "Your role is viewer"); strings.Contains(got.html, `name="do"`) {
			t.Errorf("%s shows an action button to a viewer, want none", path)
		}
		if got := viewer.posts(path, "do", do, "value", device); got.StatusCode != http.StatusForbidden {
			t.Errorf("%s as a viewer: status = %s, want 403", do, got.Status)
		}
	}

	owner.sees(owner.changes("/devices", "do", "unblock", "value", page.field(t, "value")), "No devices found")
	owner.blockMoreThanAPage(iapmeshv1.RevokeTarget_REVOKE_TARGET_DEVICE, "laptops", "/devices")
	owner.sees("/devices?q=item-07", "1 of 51 devices matches")
}

func TestNodesPageShowsJoinCommands(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := startPeopleMesh(t)
	address := mesh.Profile().ControlNodes[0]

	signIn(t, mesh, mesh.In("eu-west"), bob).sees("/add-node", "--grant proxy --region eu-west", "setup --open HOST",
		"iapmesh setup --join "+address+" --key-file ./new-proxy.key",
		"iapmesh setup --join entrance.localhost:1 --entrance --key-file ./new-proxy.key",
		"systemctl enable --now iapmesh")
}
