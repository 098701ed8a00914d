package resource_test

import (
	"fmt"
	"strings"
	"testing"
)

func TestSSHRouteWithSeveralServersIsRefusedOrCausesWarning(t *testing.T) {
	t.Parallel()
	const (
		key   = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl"
		other = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIHW7pQ0m2Yc1r8kK3dVf6sLx9TgB4nZe5uJaXo0iNhRw"
	)
	at := func(host, region, keys string) string {
		return fmt.Sprintf(`{url: "ssh://%s:22", region: %s, host_key: %q},`, host, region, keys)
	}
	const oneName, twoNames = "a.example.com", "a.example.com, b.example.com"
	twoServers := at("a", "eu", key) + at("b", "eu", other)

	for name, c := range map[string]struct {
		hosts, upstreams string
		want             outcome
	}{
		"one server": {twoNames, at("a", "eu", key), silent},
		"one server, two regions": {twoNames,
			at("a", "eu", key+"\n"+other) + at("a", "us", other+" root@a\n"+key), silent},
		"two servers":              {twoNames, twoServers, refused},
		"two servers, a wildcard":  {`"*.example.com"`, twoServers, refused},
		"a pool behind one name":   {oneName, twoServers, warned},
		"two addresses, one key":   {twoNames, at("a", "eu", key) + at("b", "eu", key), warned},
		"one address, two servers": {twoNames, at("a", "eu", key) + at("a", "us", other), refused},
		"a further key":            {twoNames, at("a", "eu", key) + at("a", "us", key+"\n"+other), warned},
		"the third differs":        {twoNames, at("a", "us", key) + twoServers, refused},
	} {
		text := "{kind: Route, name: r, hosts: [" + c.hosts + "], ssh: {accounts: [deploy]}, " +
			"upstreams: [" + c.upstreams + "]}"
		_, got, said := applyAfter(nil, text)
		if got != c.want {
			t.Errorf("%s: apply result = %s, want %s; message: %s", name, got, c.want, said)
		}

		stored, _ := compileText(t, text)
		_, got, saidAgain := applyAfter(stored, text)
		if got == refused {
			t.Errorf("%s: apply refused the route although it was already stored, which would block other changes: %s",
				name, saidAgain)
		}

		for who, says := range map[string]string{"apply": said, "another apply": saidAgain,
			"status": fmt.Sprint(stored.RuleWarnings())} {
			if strings.Contains(says, "its own route and host") != (c.want != silent) {
				t.Errorf("%s: %s said %q, want the hint \"its own route and host\" unless the result is silent", name, who, says)
			}
		}
	}
}
