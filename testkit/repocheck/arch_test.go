package repocheck_test

import (
	"io/fs"
	"maps"
	"slices"
	"strconv"
	"strings"
	"testing"
)

const module = "github.com/iapmesh/iapmesh"

func TestSourceTreeFollowsLayeringAndRepositoryRules(t *testing.T) {
	t.Parallel()
	tree, err := readTree(repo)
	if err != nil {
		t.Fatal(err)
	}

	layers, err := readLayers(repo)
	if err != nil {
		t.Fatal(err)
	}
	for _, finding := range layers.check(tree) {
		t.Error(finding)
	}

	// The nested modules also import internal packages.
	allModules := maps.Clone(tree)
	maps.Copy(allModules, readModule(ingressModule))
	maps.Copy(allModules, readModule(providerModule))
	for _, finding := range layers.checkPlacement(allModules) {
		t.Error(finding)
	}

	for _, rule := range rules {
		t.Run(rule.name, func(t *testing.T) {
			t.Parallel()
			for _, finding := range rule.check(tree) {
				t.Error(finding)
			}
		})
	}
}

// Applications import the client package, so each of its dependencies becomes a dependency of theirs. It
// must not depend on server libraries such as Raft, etcd or Cedar.
func TestClientImportsOnlyAllowedDependencies(t *testing.T) {
	t.Parallel()
	allowed := []string{module + "/...", "github.com/go-jose/go-jose/v4/...", "github.com/spiffe/go-spiffe/v2/spiffeid",
		"github.com/prometheus/client_golang/prometheus/...", "golang.org/x/...", "google.golang.org/grpc/...",
		"google.golang.org/protobuf/...", "google.golang.org/genproto/googleapis/rpc/..."} // gRPC needs protobuf and genproto

	reached := []string{"client"}
	for i := 0; i < len(reached); i++ {
		files, err := fs.ReadDir(repo, reached[i])
		if err != nil {
			t.Fatal(err)
		}
		for _, file := range files {
			if !strings.HasSuffix(file.Name(), ".go") || strings.HasSuffix(file.Name(), "_test.go") {
				continue
			}

			src, err := readSource(repo, reached[i]+"/"+file.Name())
			if err != nil {
				t.Fatal(err)
			}
			for _, imp := range src.file.Imports {
				if dir, ours := ownPackage(imp); ours && !slices.Contains(reached, dir) {
					reached = append(reached, dir)
				}
				name, _ := strconv.Unquote(imp.Path.Value)
				if host, _, _ := strings.Cut(name, "/"); strings.Contains(host, ".") && !matches(allowed, name) {
					t.Errorf("%s: the client package would depend on %s, which is not an allowed dependency",
						src.at(imp.Pos()), name)
				}
			}
		}
	}
}
