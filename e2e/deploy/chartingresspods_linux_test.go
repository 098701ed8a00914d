package deploy_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	ordersHost     = "orders.shop.example.com"
	ordersIssuer   = "https://sso.example.com:9443"
	ordersPassword = "a password for tests"

	// ordersMesh is the configuration that the guide lists as a prerequisite.
	ordersMesh = `---
{kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com,
 console: {hosts: [console.example.com], command_line: true, owners: [okta/platform]}}
---
{kind: IdentityProvider, name: okta, oidc: {issuer: %q, ca: %q, client_id: iapmesh, client_secret: {secret: okta},
 scopes: [openid, email, profile, groups], groups_claim: groups}}`

	// The cluster cannot pull nginx, so this image serves the name of its pod instead. It is built from the
	// BusyBox image that the harness leaves in pause/.
	importOrdersImage = `mkdir web; cd web; cp ../pause/layer.tar .
		jq '.config.Cmd = ["/bin/sh", "-c", "hostname >/tmp/index.html; trap exit TERM; httpd -f -h /tmp & wait"]' \
			../pause/config.json >config.json
		sed s/pause:1/web:1/ ../pause/manifest.json >manifest.json
		tar -c manifest.json config.json layer.tar | ctr -n k8s.io images import -`
	ordersImageValues = "image: {repository: registry.example.com/web, tag: '1'}\n"
)

// TestReleaseChartPublishesIngress follows docs/ingress-controller.md with real pods.
func TestReleaseChartPublishesIngress(t *testing.T) {
	t.Parallel()
	guide := func(heading, language string) string {
		return pageExample(t, "docs/ingress-controller.md", heading, language)
	}
	k := harness.StartKubernetes(t)
	k.Env = append(k.Env, "IAPMESH_PROFILE="+filepath.Join(k.Dir, "admin.json"))
	k.Write("admission.yaml", pageExample(t, "SECURITY.md", "# The Ingress controller", "yml"))
	k.Does("kubectl create -f admission.yaml")
	authority := installMeshWithSSO(k)

	t.Log("an owner delegates a zone and enables the controller")
	k.Write("zone.yaml", strings.NewReplacer(
		"https://kubernetes.default.svc.cluster.local", k.Does(guide("## Delegate", "sh")),
		"# keys: 'JWKS'", "keys: '"+k.Does("kubectl get --raw /openid/v1/jwks")+"'",
	).Replace(guide("## Delegate", "yaml")))
	k.Write("more.yaml", guide("## Enable", "yml")+fmt.Sprintf("  consoleCA: %q\n", authority.CertPEM()))
	k.Does("iapmesh apply -f zone.yaml; cat more.yaml >>values.yaml\n" + guide("## Enable", "sh"))

	t.Log("a team installs its chart, and users sign in")
	k.Does(importOrdersImage)
	k.Write("orders.yaml", guide("## Publish", "yml")+ordersImageValues)
	k.Does(guide("## Publish", "sh"))
	t.Log(k.Does(guide("## Verify", "sh")))
	k.Does("iapmesh get routes | grep -F shop.k8s.orders.")
	k.Refuses("kubectl create -n shop service externalname other --external-name example.com", "no-external-names")
	ana, ben := signInToOrders(k, authority, "ana"), signInToOrders(k, authority, "ben")
	awaitOrders(t, ana, http.StatusOK)
	oldPod := awaitOrders(t, ben, http.StatusOK)

	t.Log("the team tightens the rule")
	k.Does("sed -i s,okta/shop,okta/shop-leads, orders.yaml; helm upgrade orders ./orders -n shop -f orders.yaml")
	awaitOrders(t, ben, http.StatusForbidden)
	awaitOrders(t, ana, http.StatusOK)

	t.Log("replacing the application's pod causes no apply")
	before := podApplies(k)
	k.Does("kubectl delete -n shop pod " + oldPod + "; kubectl rollout status -n shop deployment/orders --timeout 5m")
	if pod := awaitOrders(t, ana, http.StatusOK); pod == oldPod {
		t.Errorf("the response came from the deleted pod %s, want its replacement", pod)
	}
	if after := podApplies(k); before == "0" || after != before {
		t.Errorf("controller applies = %s before the pod was replaced and %s afterwards, want the same non-zero count",
			before, after)
	}

	t.Log("replacing the controller's pod causes no apply")
	k.Does("kubectl rollout restart deployment/mesh-ingress; kubectl rollout status deployment/mesh-ingress --timeout 5m")
	if applies := podApplies(k); applies != "0" {
		t.Errorf("the restarted controller sent %s applies, want 0", applies)
	}
	awaitOrders(t, ben, http.StatusForbidden)

	t.Log("an owner stops access, and the team uninstalls its chart")
	k.Write("stop.yaml", guide("## Stop access", "yaml"))
	k.Does("iapmesh apply -f stop.yaml")
	awaitOrders(t, ana, http.StatusForbidden)
	k.Does("helm uninstall orders -n shop")
	awaitOrders(t, ana, http.StatusNotFound)
	if routes := k.Does("iapmesh get routes"); strings.Contains(routes, "shop.k8s.") {
		t.Errorf("a shop.k8s route remains after the uninstall, want none:\n%s", routes)
	}
	t.Log(k.Does("kubectl logs deployment/mesh-ingress"))
}

// installMeshWithSSO installs the chart from values.yaml, with a console and the identity provider okta. The
// namespace enforces the restricted Pod Security Standard.
func installMeshWithSSO(k *harness.KubeCluster) *ca.Authority {
	t := k.T
	t.Helper()
	authority := createsCertificateSecret(k, "auth.example.com", "sso.example.com", ordersHost)

	provider := must.Get(idp.New(idp.Config{Issuer: ordersIssuer, ClientID: "iapmesh", ClientSecret: "the-secret",
		RedirectURIs: []string{"https://auth.example.com/.iapmesh/callback"},
		Users: []idp.User{
			{Username: "ana@example.com", Password: ordersPassword, Groups: []string{"shop", "shop-leads"}},
			{Username: "ben@example.com", Password: ordersPassword, Groups: []string{"shop"}},
		}}))
	var listener net.Listener
	must.Do(t, k.InNetwork(func() (err error) {
		listener, err = net.Listen("tcp", harness.KubeAddress+":9443")
		return err
	}))
	server := &http.Server{Handler: provider.Handler()}
	go server.ServeTLS(listener, filepath.Join(k.Dir, "apps.pem"), filepath.Join(k.Dir, "apps-key.pem"))
	t.Cleanup(func() { server.Close() })

	k.Write("values.yaml", chartExample(t, "## Prepare", "yaml")+`
service: {type: NodePort}
console: {enabled: true}
hostAliases: [{ip: `+harness.KubeAddress+`, hostnames: [sso.example.com]}]
`)
	k.Does("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted\n" +
		chartExample(t, "## Create a mesh", "sh"))
	k.Await("three nodes vote", "iapmesh status | grep '3 of 3 control nodes vote'")

	k.Write("mesh.yaml", fmt.Sprintf(ordersMesh, ordersIssuer, authority.CertPEM()))
	k.Does("printf the-secret | iapmesh set secret okta --file -; iapmesh apply -f mesh.yaml --wait")
	return authority
}

func signInToOrders(k *harness.KubeCluster, authority *ca.Authority, user string) *dev.Browser {
	k.T.Helper()
	proxies := k.Does("kubectl get -n shop ingress/orders -o jsonpath='{.status.loadBalancer.ingress[0].ip}'")
	browser := dev.NewBrowser(dev.Config{CA: authority.Pool(), Timeout: 30 * time.Second,
		Hosts: map[string]string{ordersHost: proxies, "auth.example.com": proxies, "sso.example.com": harness.KubeAddress},
		Dial: func(ctx context.Context, network, address string) (conn net.Conn, err error) {
			err = k.InNetwork(func() (err error) {
				conn, err = new(net.Dialer).DialContext(ctx, network, address)
				return err
			})
			return conn, err
		}})
	k.T.Cleanup(browser.Client.CloseIdleConnections)

	_, err := browser.SignIn(k.T.Context(), "https://"+ordersHost+"/", user+"@example.com", ordersPassword)
	must.Do(k.T, err)
	return browser
}

// awaitOrders waits until the application's host answers with a status, and returns the body.
func awaitOrders(t *testing.T, browser *dev.Browser, status int) (body string) {
	t.Helper()
	harness.Eventually(t, 3*time.Minute, fmt.Sprint(ordersHost, " answers ", status), func() error {
		page, err := browser.Get(t.Context(), "https://"+ordersHost+"/")
		if err != nil {
			return err
		}

		body = strings.TrimSpace(string(must.Get(io.ReadAll(page.Body))))
		if page.StatusCode != status || page.Request.URL.Host != ordersHost {
			return fmt.Errorf("%s from %s: %s", page.Status, page.Request.URL.Host, body)
		}
		return nil
	})
	return body
}

// podApplies waits for the controller's next successful sync, and returns how many applies its pod has sent.
func podApplies(k *harness.KubeCluster) string {
	k.T.Helper()
	address := k.Does("kubectl get pods -l app.kubernetes.io/name=iapmesh-ingress " +
		"--field-selector status.phase=Running -o jsonpath='{.items[0].status.podIP}'")
	metric := "curl -fsS http://" + address + ":9464/metrics | sed -n 's/^iapmesh_ingress_%s //p'"

	lastSync := fmt.Sprintf(metric, "last_sync_timestamp_seconds")
	k.Await("the controller syncs again", lastSync+" | grep -Fvx "+k.Does(lastSync))
	return k.Does(fmt.Sprintf(metric, "applies_total"))
}
