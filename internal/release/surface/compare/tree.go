package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"go/importer"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/iapmesh/iapmesh/internal/release/surface"
)

const (
	module        = "github.com/iapmesh/iapmesh"
	ingressModule = "cmd/iapmesh-ingress"
)

// tree is the source tree of one version. It is never modified.
type tree struct {
	dir        string
	programs   string // directory of prebuilt binaries, or empty
	work       string // for temporary files
	surfaceDir string // the current source of package surface

	probed   *probed
	packages []*types.Package
}

// output runs a program and returns its standard output.
func output(ctx context.Context, dir string, env []string, args ...string) ([]byte, error) {
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	var stderr bytes.Buffer
	cmd.Dir, cmd.Env, cmd.Stderr = dir, append(os.Environ(), env...), &stderr
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("%s: %w\n%s", strings.Join(args, " "), err, stderr.Bytes())
	}
	return out, nil
}

// goBreaks returns the incompatible changes that apidiff prints. It parses the output because apidiff exits
// with status 0 even if it finds incompatibilities.
func goBreaks(ctx context.Context, apidiff string, released, current *tree) ([]string, error) {
	args := []string{apidiff, "-m", "-incompatible"}
	for _, t := range []*tree{released, current} {
		file := filepath.Join(t.work, "api")
		if _, err := output(ctx, t.dir, nil, apidiff, "-m", "-w", file, module); err != nil {
			return nil, err
		}
		args = append(args, file)
	}
	out, err := output(ctx, current.dir, nil, args...)
	return strings.FieldsFunc(string(out), func(r rune) bool { return r == '\n' }), err
}

// packageBreaks is like goBreaks, but lets a type move to another package if an alias remains.
func packageBreaks(ctx context.Context, apidiff string, released, current *tree) ([]string, error) {
	findings, err := goBreaks(ctx, apidiff, released, current)
	was, releasedErr := released.importable(ctx)
	is, currentErr := current.importable(ctx)
	return surface.FindMoves(module, was, is).Breaks(module, findings),
		errors.Join(err, releasedErr, currentErr)
}

// newNamesFile lists the names that were exported since the newest release, with the reasons.
const newNamesFile = "internal/release/newapi.txt"

// checkNewNames finds new top-level names that are not listed, which the next release would freeze by
// accident.
func checkNewNames(ctx context.Context, released, current *tree) ([]string, error) {
	was, err := released.importable(ctx)
	if err != nil {
		return nil, fmt.Errorf("the release: %w", err)
	}
	is, err := current.importable(ctx)
	if err != nil {
		return nil, err
	}
	list, err := os.ReadFile(filepath.Join(current.dir, newNamesFile))
	if err != nil {
		return nil, err
	}

	before, now := surface.ExportedNames(module, was), surface.ExportedNames(module, is)
	return surface.CheckNewNames(before, now, string(list)), nil
}

// exposedBreaks compares the internal types that importable packages expose.
func exposedBreaks(ctx context.Context, released, current *tree) ([]string, error) {
	was, err := released.importable(ctx)
	if err != nil {
		return nil, fmt.Errorf("the release: %w", err)
	}
	is, err := current.importable(ctx)
	if err != nil {
		return nil, err
	}

	moves := surface.FindMoves(module, was, is)
	return breaks(surface.ExposedTypes(module, was), moves.ExposedTypes(module, is))
}

// importable loads the types of the packages that other modules can import.
func (t *tree) importable(ctx context.Context) ([]*types.Package, error) {
	if t.packages != nil {
		return t.packages, nil
	}

	out, err := output(ctx, t.dir, nil, "go", "list", "-export", "-f",
		`{{if and .GoFiles (ne .Name "main")}}{{.ImportPath}} {{.Export}}{{end}}`, "./...")
	if err != nil {
		return nil, err
	}

	exports := map[string]string{}
	for line := range strings.Lines(string(out)) {
		path, file, _ := strings.Cut(strings.TrimSpace(line), " ")
		if !strings.Contains(path+"/", "/internal/") {
			exports[path] = file
		}
	}

	compiled := importer.ForCompiler(token.NewFileSet(), "gc",
		func(path string) (io.ReadCloser, error) { return os.Open(exports[path]) })
	var packages []*types.Package
	for path := range exports {
		pkg, err := compiled.Import(path)
		if err != nil {
			return nil, err
		}
		packages = append(packages, pkg)
	}
	t.packages = packages
	return packages, nil
}

// probe is the source of a file that is compiled into cmd/iapmesh. It prints a [probed] value before main can
// run. It must compile with both the release and the current source.
const probe = `package main

import (
	"encoding/json"
	"os"
	"reflect"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/admincmd"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	surface "github.com/iapmesh/iapmesh/internal/probe"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

func init() {
	commands := surface.Commands(newRootCommand(cli.New(nil, nil, nil)), cli.Needs)
	for _, t := range admincmd.ObjectTypes() {
		commands.OfferObjectType(t.Names, t.Describe != nil)
	}

	files := map[string]reflect.Type{
		"node.yaml": reflect.TypeFor[node.Config](), "policy tests": reflect.TypeFor[policy.Tests](),
	}
	for _, kind := range resource.Kinds() {
		spec, err := resource.NewSpec(kind)
		if err != nil {
			panic(err)
		}
		files[kind] = reflect.TypeOf(spec)
	}
	all := struct{ Commands, Fields surface.Surface }{commands, surface.Fields(files)}
	if err := json.NewEncoder(os.Stdout).Encode(all); err != nil {
		panic(err)
	}
	os.Exit(0)
}
`

type probed struct{ Commands, Fields surface.Surface }

// probe builds and runs iapmesh with the probe source added. Unlike parsing the help output, this also finds
// hidden commands and flags.
func (t *tree) probe(ctx context.Context) (probed, error) {
	if t.probed != nil {
		return *t.probed, nil
	}

	overlay, err := t.writeOverlay()
	if err != nil {
		return probed{}, err
	}
	out, err := output(ctx, t.dir, nil, "go", "run", "-overlay", overlay, "./cmd/iapmesh")
	if err != nil {
		return probed{}, err
	}
	var p probed
	if err := json.Unmarshal(out, &p); err != nil {
		return probed{}, fmt.Errorf("read what the program says of itself: %w", err)
	}
	t.probed = &p
	return p, nil
}

// writeOverlay writes the file for go's -overlay flag that adds the probe to the tree, and returns its path.
func (t *tree) writeOverlay() (string, error) {
	path := filepath.Join(t.work, "probe_main.go")
	if err := os.WriteFile(path, []byte(probe), 0o600); err != nil {
		return "", err
	}

	added := map[string]string{"cmd/iapmesh/probe_main.go": path}
	for _, name := range []string{"surface.go", "commands.go", "fields.go"} {
		added["internal/probe/"+name] = filepath.Join(t.surfaceDir, name)
	}

	text, err := json.Marshal(struct{ Replace map[string]string }{added})
	if err != nil {
		return "", err
	}
	overlay := filepath.Join(t.work, "overlay.json")
	return overlay, os.WriteFile(overlay, text, 0o600)
}

func (t *tree) commands(ctx context.Context) (surface.Surface, error) {
	p, err := t.probe(ctx)
	return p.Commands, err
}

func (t *tree) ingressFlags(context.Context) (surface.Surface, error) {
	source, err := os.ReadFile(filepath.Join(t.dir, ingressModule, "options.go"))
	if err != nil {
		return surface.Surface{}, err
	}
	return surface.Flags("iapmesh-ingress", source)
}

func (t *tree) fields(ctx context.Context) (surface.Surface, error) {
	p, err := t.probe(ctx)
	return p.Fields, err
}

func (t *tree) metrics(context.Context) (surface.Surface, error) {
	return surface.Metrics(os.DirFS(t.dir))
}

func (t *tree) chart(context.Context) (surface.Surface, error) {
	schema, err := os.ReadFile(filepath.Join(t.dir, "deploy/helm/iapmesh/values.schema.json"))
	if err != nil {
		return surface.Surface{}, err
	}
	return surface.Chart(schema)
}

func (t *tree) modules(context.Context) (surface.Surface, error) {
	return surface.Modules(os.DirFS(filepath.Join(t.dir, "deploy/terraform/modules")))
}

func (t *tree) provider(ctx context.Context) (surface.Surface, error) {
	programs := t.programs
	if programs == "" {
		programs = t.work
		source := filepath.Join(t.dir, "cmd/terraform-provider-iapmesh")
		if _, err := output(ctx, source, nil, "go", "build", "-ldflags=-s -w", "-o", programs, "."); err != nil {
			return surface.Surface{}, err
		}
	}
	const mainTF = "terraform {\n  required_providers {\n" +
		"    iapmesh = { source = \"iapmesh/iapmesh\" }\n  }\n}\n"
	rc := filepath.Join(t.work, "terraformrc")
	cliConfig := fmt.Sprintf("provider_installation {\n  dev_overrides { \"iapmesh/iapmesh\" = %q }\n}\n",
		programs)
	if err := errors.Join(os.WriteFile(filepath.Join(t.work, "main.tf"), []byte(mainTF), 0o600),
		os.WriteFile(rc, []byte(cliConfig), 0o600)); err != nil {
		return surface.Surface{}, err
	}
	schema, err := output(ctx, t.work, []string{"CHECKPOINT_DISABLE=1", "TF_CLI_CONFIG_FILE=" + rc},
		"terraform", "providers", "schema", "-json")
	if err != nil {
		return surface.Surface{}, err
	}
	return surface.Provider(schema)
}
