package e2e_test

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// usesTheTokenOfAProxy adds a proxy that has its own Kubernetes token to eu-west, whose first proxy has
// none. Only the new proxy can serve the route.
func (s *kubectlStory) usesTheTokenOfAProxy() {
	s.t.Helper()
	const host = "own.localhost"
	k, server := s.cluster, s.frontOfCluster()
	k.Write("front.crt", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})))
	k.Does("echo 127.0.0.1 " + host + " >>/etc/hosts; kubectl -n kube-system create token iapmesh-gateway >own.token")
	k.Write("own-node.yaml", fmt.Sprintf("kubernetes_tokens: [{name: own, url: %q, ca_file: %q, token_file: %q}]",
		server.URL, k.Dir+"/front.crt", k.Dir+"/own.token"))

	inside := harness.JoinFourthNode(s.t, s.mesh, "--config", k.Dir+"/own-node.yaml")
	forwardOutOfCluster(k, inside.Proxy)
	k.Write("own-route.yaml", fmt.Sprintf("{kind: Route, name: own, hosts: [%s], kubernetes: {proxy_token: own}, "+
		"upstreams: [{url: %q, region: eu-west}], identity_providers: [dev], allow: [{groups: [dev/engineering]}]}",
		host, server.URL))
	s.mesh.Run("apply", "-f", k.Dir+"/own-route.yaml", "--wait")

	s.ana.Does("iapmesh kubeconfig " + inside.URL(host, "") + " >own.yaml\n" +
		"iapmesh kubeconfig " + s.mesh.In("eu-west").URL(host, "") + " >other.yaml")
	const whoami = "kubectl --kubeconfig own.yaml auth whoami | grep iapmesh:dev/engineering"
	s.ana.Await("the proxies have a certificate for the new host", whoami+
		"; iapmesh token "+s.mesh.In("eu-west").URL(host, ""))
	s.ana.Refuses("kubectl --kubeconfig other.yaml get --raw /version", "iapmesh:")
	doctorSays(s.mesh, "has no token own in kubernetes_tokens")

	k.Write("own.token", "expired")
	s.ana.Refuses("kubectl --kubeconfig own.yaml get --raw /version", "The server has refused the mesh")
	warnsOfLogin(s.mesh, "own", "it refuses the proxy's token")
	k.Does("kubectl -n kube-system create token iapmesh-gateway >own.token")
	s.ana.Does(whoami)
	s.mesh.Run("delete", "route", "own", "--wait")
}

// frontOfCluster starts a reverse proxy in front of the API server, because the API server's certificate
// covers no address that the nodes can reach.
func (s *kubectlStory) frontOfCluster() *httptest.Server {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM([]byte(s.cluster.Does("cat ca.crt")))
	front := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "https", Host: forwardIntoCluster(s.cluster, harness.KubeAddress+":6443")})
	front.Transport = &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots, ServerName: harness.KubeAddress}}
	server := httptest.NewTLSServer(front)
	s.t.Cleanup(server.Close)
	return server
}
