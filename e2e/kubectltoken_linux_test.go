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
)

// usesTheTokenOfAProxy adds a proxy with a token of its own to eu-west, whose first proxy has none.
func (s *kubectlStory) usesTheTokenOfAProxy() {
	s.t.Helper()
	const host = "own.localhost"
	k, server := s.cluster, s.frontOfCluster()
	k.write("front.crt", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})))
	k.does("echo 127.0.0.1 " + host + " >>/etc/hosts; kubectl -n kube-system create token iapmesh-gateway >own.token")
	k.write("own-node.yaml", fmt.Sprintf("kubernetes_tokens: [{name: own, url: %q, ca_file: %q, token_file: %q}]",
		server.URL, k.dir+"/front.crt", k.dir+"/own.token"))
	inside := joinFourthNode(s.t, s.mesh, "--config", k.dir+"/own-node.yaml")
	forwardOutOfCluster(k, inside.Proxy)
	k.write("own-route.yaml", fmt.Sprintf("{kind: Route, name: own, hosts: [%s], kubernetes: {proxy_token: own}, "+
		"upstreams: [{url: %q, region: eu-west}], identity_providers: [dev], allow: [{groups: [dev/engineering]}]}",
		host, server.URL))
	s.mesh.run("apply", "-f", k.dir+"/own-route.yaml", "--wait")

	s.ana.does("iapmesh kubeconfig " + inside.url(host, "") + " >own.yaml\n" +
		"iapmesh kubeconfig " + s.mesh.In("eu-west").url(host, "") + " >other.yaml")
	const whoami = "kubectl --kubeconfig own.yaml auth whoami | grep iapmesh:dev/engineering"
	s.ana.await("the proxies have a certificate for the new host", whoami+
		"; iapmesh token "+s.mesh.In("eu-west").url(host, ""))
	s.ana.refuses("kubectl --kubeconfig other.yaml get --raw /version", "iapmesh:")
	doctorSays(s.mesh, "has no token own in kubernetes_tokens")

	k.write("own.token", "expired")
	s.ana.refuses("kubectl --kubeconfig own.yaml get --raw /version", "The server has refused the mesh")
	warnsOfLogin(s.mesh, "own", "it refuses the proxy's token")
	k.does("kubectl -n kube-system create token iapmesh-gateway >own.token")
	s.ana.does(whoami)
	s.mesh.run("delete", "route", "own", "--wait")
}

// frontOfCluster passes requests on to the API server, whose own certificate has no address that nodes reach.
func (s *kubectlStory) frontOfCluster() *httptest.Server {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM([]byte(s.cluster.does("cat ca.crt")))
	front := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "https", Host: forwardIntoCluster(s.cluster, kubeAddress+":6443")})
	front.Transport = &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots, ServerName: kubeAddress}}
	server := httptest.NewTLSServer(front)
	s.t.Cleanup(server.Close)
	return server
}
