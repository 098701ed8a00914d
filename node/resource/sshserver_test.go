package resource_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
)

func TestAnSSHRouteLeadsToOneServer(t *testing.T) {
	t.Parallel()
	const (
		key   = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl"
		other = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIHW7pQ0m2Yc1r8kK3dVf6sLx9TgB4nZe5uJaXo0iNhRw"
	)
	at := func(host, region, keys string) string {
		return fmt.Sprintf(`{url: "ssh://%s:22", region: %s, host_key: %q},`, host, region, keys)
	}
	for name, c := range map[string]struct {
		upstreams string
		refused   bool
	}{
		"one server":               {at("a", "eu", key), false},
		"one server, two regions":  {at("a", "eu", key+"\n"+other) + at("a", "us", other+" root@a\n"+key), false},
		"two servers":              {at("a", "eu", key) + at("b", "eu", other), true},
		"two servers with one CA":  {at("a", "eu", key) + at("b", "eu", key), true},
		"one address, two servers": {at("a", "eu", key) + at("a", "us", other), true},
		"a further key":            {at("a", "eu", key) + at("a", "us", key+"\n"+other), true},
		"the third differs":        {at("a", "eu", key) + at("a", "us", key) + at("b", "ap", key), true},
	} {
		docs, err := resource.Parse("mesh.yaml", []byte("kind: Route\nname: r\nhosts: [a.example.com, b.example.com]\n"+
			"ssh: {accounts: [deploy]}\nupstreams: ["+c.upstreams+"]"))
		if err != nil {
			t.Fatal(name, err)
		}
		config, err := resource.Compile(docs, nil)
		if err != nil {
			t.Fatalf("%s: a stored route does not open: %v", name, err)
		}
		_, refusal := config.Review(docs, func(resource.Ref) bool { return true }, nil)
		warnings, err := config.Review(docs, func(resource.Ref) bool { return false }, nil)
		if err != nil {
			t.Errorf("%s: the stored route stops other changes: %v", name, err)
		}
		for who, says := range map[string]string{"apply": fmt.Sprint(refusal),
			"another apply": fmt.Sprint(warnings), "status": fmt.Sprint(config.RuleWarnings())} {
			if strings.Contains(says, "a host of its own") != c.refused {
				t.Errorf("%s: %s says %s", name, who, says)
			}
		}
	}
}
