package docs_test

import (
	"os"
	"regexp"
	"testing"

	"go.yaml.in/yaml/v4"
)

// Over HTTP/2, Envoy sends a WebSocket as an extended CONNECT, which nodes do not offer:
// https://www.envoyproxy.io/docs/envoy/latest/intro/arch_overview/http/upgrades
func TestEnvoyForwardsWebSocketsToNodesOverHTTP1(t *testing.T) {
	t.Parallel()
	guide, err := os.ReadFile("ingress.md")
	if err != nil {
		t.Fatal(err)
	}

	example := regexp.MustCompile("(?ms)^static_resources:.*?^```").Find(guide)
	route := regexp.MustCompile(`prefix: /\.iapmesh/\}\s+route: \{cluster: (\w+)`).FindSubmatch(example)
	if route == nil {
		t.Fatal("the example has no route for /.iapmesh/")
	}

	var config struct {
		Resources struct {
			Clusters []struct {
				Name     string
				Protocol map[string]yaml.Node  `yaml:"typed_extension_protocol_options"`
				TLS      struct{ Name string } `yaml:"transport_socket"`
			}
		} `yaml:"static_resources"`
	}
	if err := yaml.Unmarshal(example[:len(example)-len("```")], &config); err != nil {
		t.Fatal(err)
	}

	for _, c := range config.Resources.Clusters {
		if c.Name == string(route[1]) && len(c.Protocol) == 0 && c.TLS.Name == "envoy.transport_sockets.tls" {
			return
		}
	}
	t.Errorf("the Envoy example has no cluster %s that uses TLS and the default protocol, HTTP/1.1", route[1])
}
