package hostsplan_test

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/iapmesh/iapmesh/node/checks/disruption"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// TestMain also answers "check nodes OPTION NAMES" for testdata/bin/iapmesh, so that the scripts are tested
// with the CLI's own judgment.
func TestMain(m *testing.M) {
	if len(os.Args) > 4 && os.Args[1] == "check" {
		os.Exit(checkNodes(os.Getenv("WORLD"), os.Args[3], os.Args[4]))
	}
	m.Run()
}

func checkNodes(world, option, names string) (exitStatus int) {
	plan := disruption.Plan{Stop: strings.Split(names, ",")}
	if option == "--erase" {
		plan = disruption.Plan{Erase: plan.Stop}
	}

	for _, file := range []string{"status", "follower-status"} {
		s := new(iapmeshv1.Status)
		data, err := os.ReadFile(filepath.Join(world, file))
		if err != nil || protojson.Unmarshal(data, s) != nil {
			continue
		}

		objections := append([]disruption.Objection{}, disruption.Judge(s, plan)...)
		if json.NewEncoder(os.Stdout).Encode(map[string][]disruption.Objection{"objections": objections}) != nil {
			return 2
		}
		return min(len(objections), 1)
	}

	fmt.Fprintln(os.Stderr, "no control node answers")
	return 1
}
