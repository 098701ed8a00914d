package main

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"reflect"
	"testing"

	"github.com/hashicorp/terraform-plugin-go/tfprotov6"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"github.com/iapmesh/iapmesh/internal/version"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// stateFile is the part of a Terraform state file that belongs to the provider. The files in testdata were
// written by released providers, and must never change. docs/contributing/releasing.md says how to add one.
type stateFile struct {
	Resources []struct {
		Mode, Type, Name string
		Instances        []stateInstance
	}
}

type stateInstance struct {
	SchemaVersion int64 `json:"schema_version"`
	Attributes    json.RawMessage
	Private       []byte
}

func readState(t *testing.T, file string) (state stateFile) {
	t.Helper()
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatalf("add a sample, as docs/contributing/releasing.md describes: %v", err)
	}
	must.Do(t, json.Unmarshal(text, &state))
	return state
}

func TestNewestReleaseHasStateSample(t *testing.T) {
	t.Parallel()
	if state := readState(t, "testdata/state-"+version.PreviousRelease+".json"); len(state.Resources) < 11 {
		t.Errorf("the sample has %d resources, want at least one of each of the 11 types", len(state.Resources))
	}
}

func TestStatesOfEveryReleaseOpenWhole(t *testing.T) {
	t.Parallel()
	provider := newServer()
	schemas := must.Get(provider.GetProviderSchema(t.Context(), &tfprotov6.GetProviderSchemaRequest{}))

	for _, file := range must.Get(filepath.Glob("testdata/state-*.json")) {
		for _, r := range readState(t, file).Resources {
			if r.Mode != "managed" || r.Type == "terraform_data" {
				continue // Terraform reads data sources again, and terraform_data is built in
			}

			t.Run(filepath.Base(file)+"/"+r.Type+"."+r.Name, func(t *testing.T) {
				schema := schemas.ResourceSchemas[r.Type]
				if schema == nil {
					t.Fatal("the provider lacks this resource type")
				}

				for _, stored := range r.Instances {
					resp := must.Get(provider.UpgradeResourceState(t.Context(), &tfprotov6.UpgradeResourceStateRequest{
						TypeName: r.Type, Version: stored.SchemaVersion,
						RawState: &tfprotov6.RawState{JSON: stored.Attributes},
					}))
					for _, d := range resp.Diagnostics {
						t.Fatalf("%s: %s", d.Summary, d.Detail)
					}

					stored.checkAttributes(t, must.Get(resp.UpgradedState.Unmarshal(schema.ValueType())))
					stored.checkPrivate(t)
				}
			})
		}
	}
}

// checkAttributes checks that every stored attribute has kept its value. The framework silently drops the
// attributes that a schema lacks.
func (s stateInstance) checkAttributes(t *testing.T, upgraded tftypes.Value) {
	t.Helper()
	var stored map[string]json.RawMessage
	var opened map[string]tftypes.Value
	must.Do(t, json.Unmarshal(s.Attributes, &stored), upgraded.As(&opened))

	for name, text := range stored {
		got, known := opened[name]
		if !known {
			t.Errorf("the attribute %s was dropped", name)
			continue
		}

		// The state stores the value of a dynamic attribute together with its type.
		var dynamic struct{ Value, Type json.RawMessage }
		if json.Unmarshal(text, &dynamic) == nil && dynamic.Value != nil && dynamic.Type != nil {
			text = dynamic.Value
		}

		want, err := tfprotov6.RawState{JSON: text}.Unmarshal(got.Type())
		if err != nil || !got.Equal(want) {
			t.Errorf("%s = %v, want %s (error: %v)", name, got, text, err)
		}
	}
}

// checkPrivate checks that the provider still understands the private state, which records who owns a
// resource.
func (s stateInstance) checkPrivate(t *testing.T) {
	t.Helper()
	var private map[string][]byte
	if len(s.Private) > 0 {
		must.Do(t, json.Unmarshal(s.Private, &private))
	}

	types := map[string]reflect.Type{
		ownershipKey: reflect.TypeFor[ownership](), sourcesKey: reflect.TypeFor[[]string](),
	}
	for key, text := range private {
		if types[key] == nil {
			t.Errorf("the private key %q is unknown", key)
			continue
		}

		decoder := json.NewDecoder(bytes.NewReader(text))
		decoder.DisallowUnknownFields()
		if err := decoder.Decode(reflect.New(types[key]).Interface()); err != nil {
			t.Errorf("decode the private key %q: %v", key, err)
		}
	}
}
