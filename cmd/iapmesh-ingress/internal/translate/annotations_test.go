package translate_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh-ingress/internal/translate"
)

// planWith plans the Ingress with one more annotation, given as KEY=VALUE. Like the cache, it drops
// annotations that the controller does not read.
func planWith(t *testing.T, annotation string) (key string, _ translate.Result) {
	t.Helper()
	in := input(t)
	key, value, _ := strings.Cut(annotation, "=")
	if translate.ReadsAnnotation(key) {
		in.Ingresses[0].Annotations[key] = value
	}
	return key, translate.Plan(in)[0]
}

func TestNginxAnnotationsFailClosed(t *testing.T) {
	t.Parallel()
	for annotation, want := range map[string]string{
		"whitelist-source-range=10.0.0.0/8": "restrict access",
		"configuration-snippet=deny all;":   "restrict access",
		"rewrite-target=/public":            "restrict access",
		"SSL-redirect=true":                 "restrict access",
		"ssl-redirect=true; deny all":       "true or false",
		"proxy-buffering=off; deny all":     "on or off",
		"proxy-read-timeout=1; deny all":    "number of seconds",
		"proxy-body-size=1m":                "size limit",
		"backend-protocol=HTTPS":            "appProtocol",
	} {
		_, got := planWith(t, "nginx.ingress.kubernetes.io/"+annotation)
		if got.Change != nil || !strings.Contains(translate.Describe(got.Problem), want) {
			t.Errorf("annotation %s: problem = %v, want no change and a problem with %q", annotation, got.Problem, want)
		}
	}
}

func TestOtherControllersRestrictionsFailClosed(t *testing.T) {
	t.Parallel()
	for _, annotation := range []string{
		"ingress.kubernetes.io/whitelist-source-range=10.0.0.0/8",
		"ingress.kubernetes.io/auth-type=basic",
		"haproxy.org/allow-list=0.0.0.0/0, 10.0.0.0/8",
		"haproxy.org/deny-list=0.0.0.0/0",
		"haproxy.org/client-ca=shop/ca",
		"haproxy.org/rate-limit-requests=10",
		"haproxy-ingress.github.io/oauth=oauth2_proxy",
		"haproxy-ingress.github.io/config-backend=http-request deny",
		"haproxy.router.openshift.io/ip_whitelist=10.0.0.1",
		"alb.ingress.kubernetes.io/inbound-cidrs=10.0.0.0/8",
		"alb.ingress.kubernetes.io/scheme=internal",
		"alb.ingress.kubernetes.io/security-groups=sg-1",
		"alb.ingress.kubernetes.io/wafv2-acl-arn=arn",
		"alb.ingress.kubernetes.io/conditions.web=[{}]",
		"alb.ingress.kubernetes.io/mutual-authentication=[{}]",
		"traefik.ingress.kubernetes.io/router.middlewares=shop-office@kubernetescrd",
		"traefik.ingress.kubernetes.io/router.tls.options=shop-mtls@kubernetescrd",
		"traefik.ingress.kubernetes.io/router.entrypoints=vpn",
		"ingress.pomerium.io/policy=[]",
		"ingress.pomerium.io/allowed_domains=[example.com]",
		"konghq.com/plugins=office-only",
		"konghq.com/methods=GET",
		"k8s.ngrok.com/traffic-policy=office-only",
		"appgw.ingress.kubernetes.io/use-private-ip=true",
		"appgw.ingress.kubernetes.io/waf-policy-for-path=/subscriptions/1",
		"nginx.org/basic-auth-secret=users",
		"nginx.org/server-snippets=deny all;",
		"nginx.com/jwt-key=keys",
		"k8s.apisix.apache.org/http-block-methods=POST",
		"zalando.org/skipper-filter=basicAuth()",
		"HAProxy.org/Whitelist=10.0.0.1",
		"unknown.example.com/ip-allowlist=10.0.0.1",
	} {
		key, got := planWith(t, annotation)
		if got.Change != nil || !strings.Contains(translate.Describe(got.Problem), "does not enforce "+key) {
			t.Errorf("annotation %s: problem = %v, want no route and a problem that names it", annotation, got.Problem)
		}
	}
}

func TestHarmlessAnnotationsAreAccepted(t *testing.T) {
	t.Parallel()
	for _, annotation := range []string{
		// The defaults of Harbor's chart.
		"ingress.kubernetes.io/ssl-redirect=true",
		"ingress.kubernetes.io/proxy-body-size=0",
		"nginx.ingress.kubernetes.io/ssl-redirect=true",
		"nginx.ingress.kubernetes.io/proxy-body-size=0",

		"nginx.ingress.kubernetes.io/force-ssl-redirect=false",
		"nginx.ingress.kubernetes.io/proxy-read-timeout=600",
		"nginx.ingress.kubernetes.io/proxy-request-buffering=off",
		"nginx.ingress.kubernetes.io/backend-protocol=HTTP",
		"haproxy.org/timeout-server=60s",
		"haproxy.org/cors-allow-origin=*",
		"alb.ingress.kubernetes.io/scheme=internet-facing",
		"alb.ingress.kubernetes.io/inbound-cidrs=0.0.0.0/0, ::/0",
		"alb.ingress.kubernetes.io/auth-type=none",
		"alb.ingress.kubernetes.io/ssl-policy=ELBSecurityPolicy-2016-08",
		"alb.ingress.kubernetes.io/actions.ssl-redirect={}",
		"alb.ingress.kubernetes.io/target-type=ip",
		"alb.ingress.kubernetes.io/healthcheck-path=/",
		"traefik.ingress.kubernetes.io/router.entrypoints=web,websecure",
		"traefik.ingress.kubernetes.io/router.tls=true",
		"ingress.pomerium.io/allow_websockets=true",
		"konghq.com/strip-path=false",
		"projectcontour.io/response-timeout=1m",
		"appgw.ingress.kubernetes.io/use-private-ip=false",
		"networking.gke.io/managed-certificates=shop",
		"kubernetes.io/ingress.allow-http=false",
		"nginx.org/websocket-services=web",
		"cert-manager.io/private-key-rotation-policy=Always",
		"external-dns.alpha.kubernetes.io/internal-hostname=a.example.com",
		"helm.sh/resource-policy=keep",
		"example.com/author=shop",
	} {
		if _, got := planWith(t, annotation); got.Problem != nil || got.Change == nil {
			t.Errorf("annotation %s: problem = %v, want a route", annotation, got.Problem)
		}
	}
}

func TestRestrictionOnServiceFailsClosed(t *testing.T) {
	t.Parallel()
	in := input(t, "paths:", "paths:\n      - {path: /api/, "+backend+"}")
	in.Services["shop/web"].Annotations = map[string]string{
		"cloud.google.com/backend-config": `{"default": "iap"}`,
		"cloud.google.com/neg":            `{"ingress": true}`,
		// This restricts the Service's own load balancer, and stays in effect, so it is not listed.
		"service.beta.kubernetes.io/load-balancer-source-ranges": "10.0.0.0/8",
	}

	const want = "does not enforce cloud.google.com/backend-config on the Service web, so"
	if got := translate.Plan(in)[0]; got.Change != nil || !strings.Contains(translate.Describe(got.Problem), want) {
		t.Errorf("problem = %v, want no route and a problem with %q", got.Problem, want)
	}
}
