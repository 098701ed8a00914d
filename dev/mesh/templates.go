package mesh

import (
	"bytes"
	_ "embed" // for go:embed
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strconv"
	"strings"
	"text/template"
)

//go:embed node.yaml.tmpl
var nodeTemplate string

//go:embed mesh.yaml.tmpl
var meshTemplate string

//go:embed mcp.yaml.tmpl
var mcpTemplate string

//go:embed request.yaml.tmpl
var requestTemplate string

// render fills in a template.
func render(name, text string, data any) ([]byte, error) {
	t, err := template.New(name).Funcs(template.FuncMap{
		"q": strconv.Quote, // without control characters, a quoted Go string is valid YAML
		"indent": func(n int, s string) string {
			return strings.ReplaceAll(strings.TrimSpace(s), "\n", "\n"+strings.Repeat(" ", n))
		},
	}).Parse(text)
	if err != nil {
		return nil, fmt.Errorf("template %s: %w", name, err)
	}
	var out bytes.Buffer
	if err := t.Execute(&out, data); err != nil {
		return nil, fmt.Errorf("template %s: %w", name, err)
	}
	return out.Bytes(), nil
}

// writeNodeFile writes a region's node.yaml. It keeps an existing file, which the user may have edited.
func (m *Mesh) writeNodeFile(i int) error {
	if _, err := os.Stat(m.nodeFile(i)); !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	data := struct {
		Name, Region, DataDir, Mesh, Gossip, Proxy, Console, Ops, Join, Key, Cert, CertKey string
		Device                                                                             string
		First                                                                              bool
	}{
		Name: regions[i] + "-1", Region: regions[i], DataDir: m.path(regions[i] + "/data"),
		Mesh: local(m.ports.api(i)), Gossip: local(m.ports.gossip(i)), Proxy: local(m.ports.proxy(i)),
		Console: local(m.ports.console(i)), Ops: local(m.ports.ops(i)),
		Join: local(m.ports.api(0)), Key: m.path(keyFile), Cert: m.leafCert, CertKey: m.leafKey, First: i == 0,
	}
	if m.kept.Devices {
		data.Device = local(m.ports.device(i))
	}

	text, err := render("node.yaml", nodeTemplate, data)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(m.path(regions[i]), 0o700); err != nil {
		return fmt.Errorf("write node.yaml: %w", err)
	}
	return m.writeFile(regions[i]+"/node.yaml", text)
}

// writeMeshFile writes mesh.yaml if it does not exist, and returns its contents.
func (m *Mesh) writeMeshFile() ([]byte, error) {
	have, err := os.ReadFile(m.path(meshFile))
	if !errors.Is(err, fs.ErrNotExist) {
		return have, err
	}

	data := struct {
		Issuer, SignInHost, ConsoleHost, EchoHost, BillingHost, Provider, CA string
		Regions                                                              []string
		Echo                                                                 []instance
		Billing, DeviceURL                                                   string
	}{
		Issuer: m.issuer(), SignInHost: SignInHost, EchoHost: EchoHost, BillingHost: BillingHost,
		ConsoleHost: ConsoleHost, Provider: m.idpURL(), DeviceURL: m.deviceURL(), Echo: m.echoes(),
		CA: string(m.authority.CertPEM()), Regions: regions[:], Billing: "http://" + local(m.ports.billing()),
	}

	text, err := render("mesh.yaml", meshTemplate, data)
	if err != nil {
		return nil, err
	}
	return text, m.writeFile(meshFile, text)
}

// instance is an upstream of a route.
type instance struct{ URL, Region string }

func (m *Mesh) echoes() (all []instance) {
	for i, region := range regions {
		all = append(all, instance{"http://" + local(m.ports.echo(i)), region})
	}
	return all
}

// writeSamples writes the sample resources for MCP, just-in-time access and devices, unless the files exist.
// The user applies them as steps of the tour.
func (m *Mesh) writeSamples() error {
	for _, s := range []struct{ file, template, Host, URL string }{
		{mcpFile, mcpTemplate, mcpHost, "http://" + local(m.ports.mcp())},
		{requestFile, requestTemplate, BillingHost, "http://" + local(m.ports.billing())},
	} {
		_, err := os.Stat(m.path(s.file))
		if errors.Is(err, fs.ErrNotExist) {
			var text []byte
			if text, err = render(s.file, s.template, s); err == nil {
				err = m.writeFile(s.file, text)
			}
		}
		if err != nil {
			return err
		}
	}
	return m.writeDevices()
}
