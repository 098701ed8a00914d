package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/internal/compat"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/internal/strictyaml"
	"github.com/iapmesh/iapmesh/internal/usertext"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/identity"
)

func newCheckCommand(c *cli) *cobra.Command {
	var config, dir, key, snapshot string
	var providers []string
	cmd := &cobra.Command{
		Use:   "check {--config FILE | --data-dir DIR | --key-file FILE | --snapshot FILE}",
		Short: "Check a node.yaml, a data directory, a key or a snapshot, without asking the mesh",
		Long: `Check something before you need it, on this machine and without asking the mesh. The exit status is 1 if
something is wrong. With --config, this also tries the key providers of the data directory: run the command
as the user of the node, and with its environment variables.`,
		Example: `  iapmesh check --config /etc/iapmesh/node.yaml
  iapmesh check --key-file bootstrap.key
  iapmesh check --snapshot mesh.snapshot --seal file:///mnt/vault/snapshot.key`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			given := slices.DeleteFunc([]string{config, dir, key, snapshot}, func(s string) bool { return s == "" })
			switch {
			case len(given) != 1:
				return usagef("want one of --config, --data-dir, --key-file and --snapshot")
			case config != "":
				return c.checkConfig(cmd.Context(), config)
			case dir != "":
				return c.checkSeal(cmd.Context(), dir, nil)
			case key != "":
				return c.checkKey(key)
			}
			return c.checkSnapshot(cmd.Context(), snapshot, providers)
		},
	}
	f := cmd.Flags()
	f.StringVar(&config, "config", "", "node.yaml `FILE`, with its data directory; - for standard input")
	f.StringVar(&dir, "data-dir", "", "`DIR` of a node's keys and state: which key providers open it now")
	f.StringVar(&key, "key-file", "",
		"`FILE` with a provisioning key: its id, and whether it is for your profile's mesh; - for standard input")
	f.StringVar(&snapshot, "snapshot", "", "`FILE` with a snapshot: whether it is complete, and what is in it")
	providerURLs(cmd, &providers,
		"with --snapshot: `URL` of a key provider that opens it; may be repeated (default: those that it names)")
	return cmd
}

func (c *cli) checkConfig(ctx context.Context, file string) error {
	problems, config, err := c.check(file)
	if err != nil {
		return err
	}
	for _, p := range problems {
		c.note("%s", p)
	}
	if len(problems) > 0 {
		return fmt.Errorf("%s: %d problems", file, len(problems))
	}
	err = c.checkSeal(ctx, config.DataDir, config.Seal)
	if fault.Is(err, fault.NotFound) || fault.Is(err, fault.Denied) { // the file may be for another machine
		fmt.Fprintf(c.stdout, "seal: not tried: %v\n", err)
		err = nil
	}
	if err == nil {
		fmt.Fprintf(c.stdout, "%s: OK\n", file)
	}
	return err
}

// checkCertificates reads the certificates that the node would read when it starts. One that has expired is
// only a warning: the node starts with it, and the systemd unit runs this command first.
func (c *cli) checkCertificates(file string, config *node.Config) (errs []error) {
	if config.Listen.Proxy == "" && config.Listen.Console == "" {
		return nil
	}
	for i, f := range config.TLS.Certificates {
		pair, err := keypair.Load(f.CertFile, f.KeyFile)
		switch {
		case file == "-" && errors.Is(err, fs.ErrNotExist): // the text may be for another machine
			c.note("warning: tls.certificates[%d]: not checked: %v", i, err)
		case err != nil:
			errs = append(errs, fmt.Errorf("tls.certificates[%d]: %w", i, err))
		default:
			if why := pair.Problem(time.Now()); why != "" {
				c.note("warning: browsers may refuse certificate %s: %s", f.CertFile, why)
			}
		}
	}
	return errs
}

// checkIdentity compares name, region and roles with those of the node in the data directory, as the node
// does when it starts.
func (c *cli) checkIdentity(file string, config *node.Config) []error {
	have, err := identity.ReadPublic(config.DataDir)
	switch {
	case fault.Is(err, fault.NotFound):
		return nil
	case fault.Is(err, fault.Denied):
		c.note("warning: name, region and roles: not compared with the data directory: %v", err)
		return nil
	case err != nil:
		return []error{err}
	case file == "-" && have.Name != config.Name: // the text may be for another machine
		c.note("warning: name, region and roles: not compared: %s belongs to node %s", config.DataDir, have.Name)
		return nil
	}
	if err := have.Matches(config.IdentityConfig()); err != nil {
		return []error{err}
	}
	if len(config.Roles) > len(have.Roles) {
		c.note("roles: this node joined without aggregator. It gets audit records only if an owner has granted the "+
			"role, which is not checked here: iapmesh node add-role %s aggregator", have.Name)
	}
	return nil
}

// checkSeal says which key providers open a data directory, and fails if none does.
func (c *cli) checkSeal(ctx context.Context, dir string, urls []string) error {
	wraps, err := node.SealedDirectory(dir, urls, c.timeout).Wraps(ctx)
	if err != nil {
		return err
	}
	opens := false
	for _, w := range wraps {
		if w.Err == nil {
			opens = true
			fmt.Fprintf(c.stdout, "seal: %s opens %s\n", w.URL, dir)
		} else {
			fmt.Fprintf(c.stdout, "seal: %s does not open %s now: %s\n", w.URL, dir,
				strings.Join(strings.Fields(w.Err.Error()), " "))
		}
	}
	if !opens {
		return fmt.Errorf("no key provider opens %s now: its node could not start again", dir)
	}
	return nil
}

// check returns every problem of a node.yaml with its place, and what it says. The error says that there is
// nothing to check.
func (c *cli) check(name string) ([]string, node.Config, error) {
	config := node.DefaultConfig()
	data, err := c.readInput(name, node.MaxConfig)
	if err != nil {
		return nil, config, err
	}
	docs, err := strictyaml.Parse(name, data, node.MaxConfig)
	if err != nil {
		return []string{err.Error()}, config, nil
	}
	var doc strictyaml.Document
	if len(docs) > 0 {
		doc = docs[0]
	}
	var problems []*strictyaml.Problem
	add := func(errs []error) {
		for _, err := range errs {
			var p *strictyaml.Problem
			if !errors.As(err, &p) {
				field, _, _ := strings.Cut(err.Error(), " ")
				p = &strictyaml.Problem{File: name, Line: doc.LineOf(strings.TrimSuffix(field, ":")), Text: err.Error()}
			}
			problems = append(problems, p)
		}
	}
	if len(docs) > 1 {
		second := &strictyaml.Problem{File: name, Line: docs[1].Line, Text: "a second document: a node has one"}
		problems = append(problems, second)
	}
	c.hintOldFields(compat.NodeFile, name, data)
	add(fault.List(compat.Decode(compat.NodeFile, doc, &config)))
	found := fault.List(config.Validate())
	if len(found) == 0 {
		found = append(fault.List(config.Check()), c.checkCertificates(name, &config)...)
		found = append(found, c.checkIdentity(name, &config)...)
	}
	add(found)
	slices.SortStableFunc(problems, func(a, b *strictyaml.Problem) int { return a.Line - b.Line })
	var out []string
	for _, p := range problems {
		out = append(out, p.Error())
	}
	return out, config, nil
}

// readInput reads the text of a file that an argument names, - for standard input, up to a size.
func (c *cli) readInput(name string, limit int) ([]byte, error) {
	data, err := c.readBytes(name, limit)
	if err != nil {
		return nil, err
	}
	if data, err = usertext.Decode(data); err != nil {
		return nil, fault.New(fault.Invalid, "%s: %w", name, err)
	}
	return data, nil
}

// readBytes is readInput for what may be binary.
func (c *cli) readBytes(name string, limit int) ([]byte, error) {
	if name == "-" {
		return usertext.ReadBytes(name, c.stdin, limit)
	}
	f, err := os.Open(name)
	if err != nil {
		return nil, fault.New(fault.Invalid, "read %s: %w", name, err)
	}
	defer f.Close()
	return usertext.ReadBytes(name, f, limit)
}
