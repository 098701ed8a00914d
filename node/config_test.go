package node_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node"
)

const goodConfig = `
name: eu-west-1
region: eu-west
roles: [control, proxy]
data_dir: /var/lib/iapmesh
listen: {mesh: "0.0.0.0:7443", gossip: "127.0.0.1:7946", proxy: ":8443", ops: "127.0.0.1:9464"}
advertise: {mesh: "eu-west-1.example.com:7443"}
join:
  addresses: [control.example.com:7443]
  key: {file: /etc/iapmesh/key}
  timeout: 5m
tls: {certificates: [{cert_file: c.pem, key_file: k.pem}]}
audit: {max_bytes: 1073741824}
log: {level: debug, format: json}
`

func TestReadConfigParsesValuesAndAppliesDefaults(t *testing.T) {
	t.Parallel()
	c, err := node.ReadConfig("node.yaml", strings.NewReader(goodConfig))
	if err != nil {
		t.Fatal(err)
	}

	if err := c.Validate(); err != nil {
		t.Errorf("validate: %v", err)
	}
	if c.Name != "eu-west-1" || c.Join.Key.File != "/etc/iapmesh/key" || c.Listen.Proxy != ":8443" ||
		c.Log.Format != "json" {
		t.Errorf("config = %+v, want the name, join key file, proxy listener and log format from the YAML", c)
	}

	empty, err := node.ReadConfig("node.yaml", strings.NewReader(" \n"))
	if err != nil || empty.DataDir != "/var/lib/iapmesh" || len(empty.Roles) != 1 {
		t.Errorf("ReadConfig of an empty file = %+v, %v; want data_dir /var/lib/iapmesh and one role", empty, err)
	}
}

func TestConfigIsDecodedStrictly(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct{ yaml, want string }{
		"unknown field":   {"name: x\nregon: eu\n", `node.yaml:2:1: unknown field "regon": did you mean "region"?`},
		"unknown, nested": {"listen: {mseh: x}\n", `unknown field "mseh"`},
		"wrong type":      {"roles: {a: b}\n", "node.yaml:1:9: roles: must be a list"},
		"number":          {"tracing: {sample_ratio: 5%}\n", "sample_ratio: must be a number"},
		"duration":        {"join: {timeout: soon}\n", "duration"},
		"a key twice":     {"name: x\nname: y\n", "[2:1]"},
		"two documents":   {"name: x\n---\nname: y\n", "second document"},
		"a secret inside": {"join: {key: {value: iapk_x}}\n", "unknown field"},
		"too large":       {strings.Repeat("#", node.MaxConfig+1), "the limit is 1048576"},
	} {
		if c, err := node.ReadConfig("node.yaml", strings.NewReader(tc.yaml)); !fault.Is(err, fault.Invalid) ||
			!strings.Contains(err.Error(), tc.want) {
			t.Errorf("%s: ReadConfig = %+v, %v; want Invalid containing %q", name, c, err, tc.want)
		}
	}
}

func TestValidateRejectsEachInvalidConfigField(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct{ from, to, want string }{
		{"name: eu-west-1", "name: EU", "name"},
		{"region: eu-west", "region: eu.west", "region"},
		{"[control, proxy]", "[]", "roles: at least one"},
		{"[control, proxy]", "[controll]", "roles[0]"},
		{"[control, proxy]", "[proxy, proxy]", "roles[1]"},
		{"data_dir: /var/lib/iapmesh", "data_dir: ''", "data_dir"},
		{"listen: {", "listen: {http: '80', ", "listen.http"},
		{"listen: {", "listen: {proxy_protocol: [10.0.0.1], ", "listen.proxy_protocol[0]"},
		{"data_dir: /var/lib/iapmesh", "data_dir: /d\nseal: [file://k, rot13://k]", "seal[1]"},
		{"data_dir: /var/lib/iapmesh", "data_dir: /d\nseal: [base64key://c2hvcnQ=]", "seal[0]"},
		{"data_dir: /var/lib/iapmesh", "data_dir: /d\nseal: [a, b, c, d, e, f, g, h, i]", "at most 8"},
		{`mesh: "0.0.0.0:7443"`, `mesh: ""`, "listen.mesh: is required"},
		{`mesh: "0.0.0.0:7443"`, `mesh: "7443"`, "listen.mesh"},
		{`"127.0.0.1:7946"`, `"127.0.0.1:seven"`, "listen.gossip"},
		{`proxy: ":8443"`, `proxy: ":84430"`, "listen.proxy"},
		{`"127.0.0.1:9464"`, `":9464"`, "listen.ops"},
		{`"127.0.0.1:9464"`, `"0.0.0.0:9464"`, "listen.ops"},
		{`"127.0.0.1:9464"`, `"[::]:9464"`, "listen.ops"},
		{`"127.0.0.1:9464"`, `"[::0]:9464"`, "listen.ops"},
		{"eu-west-1.example.com:7443", "0.0.0.0:7443", "advertise.mesh"},
		{"eu-west-1.example.com:7443", "eu-west-1.example.com:0", "advertise.mesh"},
		{"control.example.com:7443", "control.example.com", "join.addresses[0]"},
		{"{file: /etc/iapmesh/key}", "{file: /k, env: K}", "join.key: set exactly one"},
		{"{file: /etc/iapmesh/key}", "{fd: 2}", "join.key.fd"},
		{"[{cert_file: c.pem, key_file: k.pem}]", "[{cert_file: c.pem}]", "tls.certificates[0]"},
		{"1073741824", "-1", "audit"},
		{"audit: {", "audit: {export: [{name: a, stdout: true}], ", "only a node with the aggregator role"},
		{"audit: {", "audit: {keep: 720h, ", "only a node with the aggregator role"},
		{"audit: {", "audit: {bucket: {url: 's3://logs', region: eu}, ", "audit.bucket: only a node with the aggregator role"},
		{"audit: {", "audit: {bucket: {region: eu}, ", "audit.bucket.url: must have the form"},
		{"audit: {", "audit: {bucket: {url: 's3://logs/../a', region: eu}, ", "audit.bucket.url: must have the form"},
		{"audit: {", "audit: {bucket: {url: 's3://logs'}, ", "audit.bucket.region: set"},
		{"audit: {", "audit: {bucket: {url: 's3://logs', endpoint: 'http://storage'}, ", "audit.bucket.endpoint: must be https"},
		{"audit: {", "audit: {bucket: {url: 's3://logs', endpoint: 'https://u:p@storage'}, ", "audit.bucket.endpoint: must have"},
		{"audit: {", "audit: {bucket: {url: 's3://logs', access_key_id: {env: A}}, ", "must be set together"},
		{"audit: {", "audit: {bucket: {url: 's3://logs', secret_access_key: {fd: 3}}, ", "audit.bucket.secret_access_key.fd"},
		{"audit: {", "audit: {keep: 1h, ", "audit.keep 1h0m0s: must be at least 24h"},
		{"audit: {", "audit: {keep_bytes: 1000, ", "audit.keep_bytes 1000: must be at least"},
		{"audit: {", "audit: {export: [{stdout: true}], ", "audit.export[0].name"},
		{"audit: {", "audit: {export: [{name: a}], ", "audit.export[0]: set exactly one"},
		{"audit: {", "audit: {export: [{name: a, file: /f, stdout: true}], ", "audit.export[0]: set exactly one"},
		{"audit: {", "audit: {export: [{name: a, file: f}], ", "audit.export[0].file"},
		{"audit: {", "audit: {export: [{name: a, syslog: host}], ", "audit.export[0].syslog"},
		{"audit: {", "audit: {export: [{name: a, syslog: 'h:1', tls: {key_file: k}}], ", "audit.export[0].tls: cert_file"},
		{"audit: {", "audit: {export: [{name: a, ocsf: 'http://siem/'}], ", "audit.export[0].ocsf: must be https"},
		{"audit: {", "audit: {export: [{name: a, otlp: 'https://u:p@otel/'}], ", "audit.export[0].otlp"},
		{"audit: {", "audit: {export: [{name: a, otlp: 'https://o', token: {fd: 3}}], ", "audit.export[0].token.fd"},
		{"audit: {", "audit: {export: [{name: a, otlp: 'https://o', token: {env: A, file: a}}], ", "audit.export[0].token: set"},
		{"audit: {", "audit: {export: [{name: a, stdout: true, token: {env: A}}], ", "audit.export[0].token: applies only to"},
		{"audit: {", "audit: {export: [{name: a, stdout: true, tls: {ca_file: a}}], ", "audit.export[0].tls: applies only to"},
		{"audit: {", "audit: {export: [{name: a, file: /f}, {name: a, file: /g}], ", "audit.export[1].name: dup"},
		{"log: {", "tracing: {otlp: 'http://otel:4318/v1/traces'}\nlog: {", "tracing.otlp: must be https"},
		{"log: {", "tracing: {otlp: 'https://otel/v1/traces?key=1'}\nlog: {", "tracing.otlp: must have no query"},
		{"log: {", "tracing: {token: {env: A}}\nlog: {", "tracing.otlp: is required"},
		{"log: {", "tracing: {otlp: 'https://o', token: {fd: 3}}\nlog: {", "tracing.token.fd"},
		{"log: {", "tracing: {otlp: 'https://o', tls: {key_file: k}}\nlog: {", "tracing.tls: cert_file"},
		{"log: {", "tracing: {otlp: 'https://o', sample_ratio: 1.5}\nlog: {", "tracing.sample_ratio 1.5: must be"},
		{"log: {", "tracing: {otlp: 'https://o', sample_ratio: 10}\nlog: {", "tracing.sample_ratio 10: must be"},
		{"level: debug", "level: loud", "log.level"},
		{"format: json", "format: xml", "log.format"},
		{"log: {", "store: {engine: zookeeper}\nlog: {", "store.engine"},
		{"log: {", "store: {engine: etcd}\nlog: {", "store.endpoints"},
		{"log: {", "store: {endpoints: ['https://etcd:2379']}\nlog: {", "require engine: etcd"},
		{"log: {", "store: {engine: etcd, endpoints: ['http://etcd:2379']}\nlog: {", "store.endpoints[0]"},
		{"log: {", "store: {engine: etcd, endpoints: ['etcd:2379']}\nlog: {", "store.endpoints[0]"},
		{"log: {", "store: {engine: etcd, endpoints: ['https://etcd:2379'], prefix: mesh}\nlog: {", "store.prefix"},
		{"log: {", "store: {engine: etcd, endpoints: ['https://etcd:2379'], tls: {cert_file: c}}\nlog: {",
			"store.tls"},
	} {
		c, err := node.ReadConfig("node.yaml", strings.NewReader(strings.Replace(goodConfig, tc.from, tc.to, 1)))
		if err != nil {
			t.Errorf("ReadConfig with %s: %v", tc.to, err)
			continue
		}

		if err := c.Validate(); !fault.Is(err, fault.Invalid) || !strings.Contains(err.Error(), tc.want) {
			t.Errorf("Validate with %s = %v, want Invalid containing %q", tc.to, err, tc.want)
		}
		for _, err := range fault.List(c.Validate()) {
			if field := diag.Field.In(err); field == "" || !strings.HasPrefix(err.Error(), field) {
				t.Errorf("error %q is tagged with field %q, want a field that the message starts with", err, field)
			}
		}
	}

	var nothing node.Config
	err := nothing.Validate()
	for _, want := range []string{"name", "region", "roles", "data_dir", "listen.mesh"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Validate of an empty config = %v, want all problems at once, including %q", err, want)
		}
	}
}

func TestCredentialReadsOnlySafeSources(t *testing.T) {
	dir := t.TempDir()
	write := func(name, content string, mode os.FileMode) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		if err := os.Chmod(path, mode); err != nil { // set the mode regardless of the umask
			t.Fatal(err)
		}
		return path
	}

	const secret = "s3cret-8e1c"
	t.Setenv("IAPMESH_TEST_KEY", " "+secret+"\n")
	t.Setenv("CREDENTIALS_DIRECTORY", dir)
	good, open := write("good", secret+"\n", 0o600), write("open", secret, 0o644)
	write("group", secret, 0o640)

	for name, c := range map[string]node.Credential{
		"a file": {File: good}, "read only": {File: write("ro", secret, 0o400)},
		"a variable": {Env: "IAPMESH_TEST_KEY"}, "systemd": {Credential: "good"},
	} {
		if got, err := c.Read(); err != nil || got != secret {
			t.Errorf("%s: Read = %q, %v; want the secret", name, got, err)
		}
	}

	for name, tc := range map[string]struct {
		c    node.Credential
		want string
	}{
		"a file for others":  {node.Credential{File: open}, "other users can read it (mode 0644)"},
		"a file for a group": {node.Credential{Credential: "group"}, "mode 0640"},
		"no file":            {node.Credential{File: filepath.Join(dir, "none")}, "no such file"},
		"no variable":        {node.Credential{Env: "IAPMESH_TEST_NONE"}, "IAPMESH_TEST_NONE"},
		"a path for a name":  {node.Credential{Credential: "../" + filepath.Base(dir) + "/good"}, "plain name"},
		"too large": {node.Credential{File: write("large", strings.Repeat("x", 64<<10+1), 0o600)},
			"more than"},
		"nothing": {node.Credential{}, "exactly one of"},
		"two":     {node.Credential{File: good, Env: "X"}, "exactly one of"},
	} {
		got, err := tc.c.Read()
		if !fault.Is(err, fault.Invalid) || !strings.Contains(err.Error(), tc.want) || got != "" ||
			strings.Contains(err.Error(), secret) {
			t.Errorf("%s: Read = %q, %v; want no value and Invalid containing %q, without the secret", name, got, err, tc.want)
		}
	}
}
