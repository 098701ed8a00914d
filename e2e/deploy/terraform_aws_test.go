package deploy_test

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"maps"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"go.yaml.in/yaml/v4"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestAWSModulesPassTerraformTestsAndRenderValidScripts runs the modules' own Terraform tests, which mock AWS but use the real
// provider's schema. It then validates the start script and the node configuration that each machine would
// get. TestReleaseRunsInAWS runs those machines.
func TestAWSModulesPassTerraformTestsAndRenderValidScripts(t *testing.T) {
	t.Parallel()
	for module, machines := range map[string]int{"aws": 3, "mesh": 6} {
		t.Run(module, func(t *testing.T) {
			t.Parallel()
			state := stateOf(t, "..", module)
			found, policies := state.machines, state.policies
			if len(found) != machines {
				t.Errorf("the module creates the machines %q, want %d machines", slices.Sorted(maps.Keys(found)), machines)
			}

			if module == "mesh" { // this module's test enables every optional permission
				policy := policies[`module.region["eu-west-1"].aws_iam_role_policy.node["control"]`]
				if !strings.Contains(policy, `:s3:::logs/*"`) || !strings.Contains(policy, `:hostedzone/Z2"`) {
					t.Errorf("the control nodes' IAM policy does not grant access to both the audit bucket and the Route 53 zone: %s",
						policy)
				}
				if !strings.Contains(policy, ":secret:console-") {
					t.Errorf("the control nodes' IAM policy does not grant access to the console's certificate: %s", policy)
				}
				state.wantTagsAndBoundary(t)
			}

			for name, m := range found {
				if out, err := exec.Command("bash", "-n", m.file(t, "/usr/local/sbin/iapmesh-start")).CombinedOutput(); err != nil {
					t.Errorf("syntax check of the start script of %s: %v: %s", name, err, out)
				}
				m.checkedConfig(t)
			}
		})
	}
}

// An upgrade of the module must not change the proxies' user data, because the Auto Scaling group would
// replace all proxies. Control nodes ignore changes to their user data. The IAM policies must not change
// either.
func TestTerraformUpgradeKeepsAWSProxies(t *testing.T) {
	t.Parallel()
	const proxies = "aws_launch_template.proxy"
	before := stateOf(t, filepath.Join(filepath.Dir(harness.Released(t)), "../src"), "aws")
	after := stateOf(t, "..", "aws")

	released := before.machines[proxies].text
	if diff := cmp.Diff(released, after.machines[proxies].text); diff != "" || released == "" {
		t.Errorf("the user data of proxies has changed since the release:\n%s", diff)
	}
	if diff := cmp.Diff(before.policies, after.policies); diff != "" || len(before.policies) == 0 {
		t.Errorf("the IAM policies have changed since the release:\n%s", diff)
	}
}

// machine is the cloud-init user data of an EC2 machine.
type machine struct {
	WriteFiles []struct{ Path, Content string } `yaml:"write_files"`
	text       string
}

// file writes one of the machine's files to a directory of the test, as it would be on the machine.
func (m machine) file(t *testing.T, name string) string {
	t.Helper()
	for _, f := range m.WriteFiles {
		if f.Path == name {
			path := filepath.Join(t.TempDir(), filepath.Base(name))
			text := strings.NewReplacer("INSTANCE", "i-0123456789abcdef0", "ADDRESS", "10.0.0.1").Replace(f.Content)
			if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
			return path
		}
	}
	t.Fatalf("the machine's user data does not write the file %s", name)
	return ""
}

// stateOf runs a module's Terraform tests, and returns the resources that their first run creates.
func stateOf(t *testing.T, source, module string) mockedState {
	t.Helper()
	work := t.TempDir()
	copyModules(t, source, work)
	return applyWithMocks(t, filepath.Join(work, module))
}

func copyModules(t *testing.T, source, to string) {
	t.Helper()
	if err := os.CopyFS(to, os.DirFS(filepath.Join(source, "deploy/terraform/modules"))); err != nil {
		t.Fatal(err)
	}
}

// mockedState has the resources that a Terraform test has created, by address.
type mockedState struct {
	machines map[string]machine
	policies map[string]string
	values   map[string]mockedValues // the attributes of all managed AWS resources
}

// mockedValues has the attributes that the tests read.
type mockedValues struct {
	ID, Policy string
	UserData   string `json:"user_data"`
	Port       int    `json:"from_port"`
	CIDR       string `json:"cidr_ipv4"`
	PrefixList string `json:"prefix_list_id"`
	Entry      []struct{ CIDR string }
	Boundary   string `json:"permissions_boundary"`

	// These are empty if the resource's type has no such attribute.
	Tags, Tag         json.RawMessage
	RootBlockDevice   []struct{ Tags json.RawMessage } `json:"root_block_device"`
	TagSpecifications []struct {
		Type string `json:"resource_type"`
		Tags json.RawMessage
	} `json:"tag_specifications"`
}

// ingress lists the networks that the rules of a module admit, as "PORT from CIDR".
func (s mockedState) ingress(module string) []string {
	entries := map[string][]struct{ CIDR string }{}
	for _, v := range s.values {
		entries[v.ID] = v.Entry
	}

	var found []string
	for address, v := range s.values {
		if !strings.HasPrefix(address, module+"aws_vpc_security_group_ingress_rule.") {
			continue
		}
		if v.CIDR != "" {
			found = append(found, fmt.Sprint(v.Port, " from ", v.CIDR))
		}
		for _, entry := range entries[v.PrefixList] {
			found = append(found, fmt.Sprint(v.Port, " from ", entry.CIDR))
		}
	}
	slices.Sort(found)
	return slices.Compact(found)
}

// wantTagsAndBoundary checks that the tags and the permissions boundary from mesh.tftest.hcl are set on
// every resource that supports them.
func (s mockedState) wantTagsAndBoundary(t *testing.T) {
	t.Helper()
	for address, v := range s.values {
		tags := map[string]json.RawMessage{"tags": v.Tags, "tag": v.Tag}
		for _, device := range v.RootBlockDevice {
			tags["root volume"] = device.Tags
		}
		if strings.Contains(address, ".aws_launch_template.") {
			for _, kind := range []string{"instance", "volume", "network-interface"} {
				tags[kind] = json.RawMessage("null")
			}
			for _, specification := range v.TagSpecifications {
				tags[specification.Type] = specification.Tags
			}
		}
		for where, text := range tags {
			if text != nil && !bytes.Contains(text, []byte(`"platform"`)) {
				t.Errorf("%s: %s = %s, want the tag team=platform", address, where, text)
			}
		}

		if strings.Contains(address, ".aws_iam_role.") && !strings.HasSuffix(v.Boundary, ":policy/limit") {
			t.Errorf("permissions boundary of %s = %q, want an ARN that ends in :policy/limit", address, v.Boundary)
		}
	}
}

// applyWithMocks runs the Terraform tests of a directory.
func applyWithMocks(t *testing.T, dir string) mockedState {
	t.Helper()
	terraform, err := exec.LookPath("terraform")
	if err != nil {
		harness.Lacks(t, "terraform")
	}

	env := append(os.Environ(), "CHECKPOINT_DISABLE=1", "TF_IN_AUTOMATION=1", "TF_CLI_CONFIG_FILE=/dev/null",
		"TF_REATTACH_PROVIDERS="+serveAWSSchema(t))
	var out []byte
	for _, args := range [][]string{{"init", "-backend=false", "-input=false", "-no-color"}, {"test", "-json", "-verbose"}} {
		cmd := exec.CommandContext(t.Context(), terraform, args...)
		cmd.Dir, cmd.Env = dir, env
		if out, err = cmd.CombinedOutput(); err != nil {
			t.Fatalf("terraform %s: %v\n%s", args[0], err, out)
		}
	}

	type resources struct {
		Resources []struct {
			Address, Mode, Type string
			Values              mockedValues
		}
		ChildModules []json.RawMessage `json:"child_modules"`
	}

	machines, policies, values := map[string]machine{}, map[string]string{}, map[string]mockedValues{}
	var collect func(text json.RawMessage)
	collect = func(text json.RawMessage) {
		var in resources
		if err := json.Unmarshal(text, &in); err != nil {
			t.Fatal(err)
		}
		for _, r := range in.Resources {
			if strings.Contains(r.Address, "aws_iam_role_policy.") {
				policies[r.Address] = r.Values.Policy
			}
			if r.Mode == "managed" && strings.HasPrefix(r.Type, "aws_") {
				values[r.Address] = r.Values
			}
			data := r.Values.UserData
			if data == "" {
				continue
			}
			if decoded, err := base64.StdEncoding.DecodeString(data); err == nil {
				data = string(decoded)
			}
			m := machine{text: data}
			if err := yaml.Unmarshal([]byte(data), &m); err != nil {
				t.Fatalf("parse the user data of %s: %v", r.Address, err)
			}
			machines[r.Address] = m
		}
		for _, child := range in.ChildModules {
			collect(child)
		}
	}

	for line := range bytes.Lines(out) {
		var event struct {
			State struct {
				Root json.RawMessage `json:"root_module"`
			} `json:"test_state"`
		}
		if err := json.Unmarshal(line, &event); err != nil {
			t.Fatalf("parse the Terraform output line %q: %v", line, err)
		}
		if root := event.State.Root; root != nil {
			collect(root)
		}
	}
	return mockedState{machines, policies, values}
}

// awsSchema describes the resources that the modules use, in the format of `terraform providers schema -json`. It was made
// from the npm package @cdktf/provider-aws 21.22.1, which knows the provider's version 6.25.0 but not which optional fields
// AWS fills in. To renew it, or to add a type, run this with the real provider:
//
//	terraform providers schema -json | jq --slurpfile old e2e/testdata/aws.json '.provider_schemas[] |
//	  with_entries(select(.key == ("resource_schemas", "data_source_schemas")) | .key as $k |
//	    .value |= with_entries(select($old[0][$k][.key])))'
const awsSchema = "testdata/aws.json"

// serveAWSSchema starts a fake AWS provider that only serves the schemas in awsSchema. Terraform validates
// the modules against them, and mocks everything else. It returns the value for TF_REATTACH_PROVIDERS.
func serveAWSSchema(t *testing.T) string {
	t.Helper()
	schema, err := os.ReadFile(awsSchema)
	if err != nil {
		t.Fatal(err)
	}

	var schemas struct {
		Resources map[string]resourceSchema `json:"resource_schemas"`
		Data      map[string]resourceSchema `json:"data_source_schemas"`
	}
	if err := json.Unmarshal(schema, &schemas); err != nil {
		t.Fatal(err)
	}

	// The field numbers come from Terraform's tfplugin5.proto.
	answer := field(nil, 1, field(nil, 2, nil)) // an empty schema for the provider's own settings
	for number, types := range map[protowire.Number]map[string]resourceSchema{2: schemas.Resources, 3: schemas.Data} {
		for name, s := range types {
			answer = field(answer, number, field(field(nil, 1, []byte(name)), 2, field(nil, 2, s.Block.encode())))
		}
	}

	server := grpc.NewServer(grpc.ForceServerCodec(rawCodec{}), grpc.UnknownServiceHandler(func(_ any, s grpc.ServerStream) error {
		method, _ := grpc.MethodFromServerStream(s)
		var request []byte
		if !strings.HasPrefix(method, "/tfplugin5.Provider/") {
			return status.Error(codes.Unimplemented, method)
		}
		if err := s.RecvMsg(&request); err != nil {
			return err
		}
		if method == "/tfplugin5.Provider/GetSchema" {
			return s.SendMsg(answer)
		}
		return s.SendMsg([]byte(nil)) // an empty response means success
	}))

	socket := filepath.Join(t.TempDir(), "s")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	go func() { _ = server.Serve(l) }()
	t.Cleanup(server.Stop)

	return fmt.Sprintf(`{"registry.terraform.io/hashicorp/aws": {"Protocol": "grpc", "ProtocolVersion": 5, "Pid": %d, "Test": true,
		"Addr": {"Network": "unix", "String": %q}}}`, os.Getpid(), socket)
}

type resourceSchema struct{ Block schemaBlock }

type schemaBlock struct {
	Attributes map[string]struct {
		Type                         json.RawMessage
		Required, Optional, Computed bool
	}
	BlockTypes map[string]struct {
		NestingMode string `json:"nesting_mode"`
		Block       schemaBlock
		MinItems    uint64 `json:"min_items"`
		MaxItems    uint64 `json:"max_items"`
	} `json:"block_types"`
}

func (b schemaBlock) encode() []byte {
	var out []byte
	for name, a := range b.Attributes {
		one := field(field(nil, 1, []byte(name)), 2, a.Type)
		for number, set := range map[protowire.Number]bool{4: a.Required, 5: a.Optional, 6: a.Computed} {
			one = protowire.AppendVarint(protowire.AppendTag(one, number, protowire.VarintType), protowire.EncodeBool(set))
		}
		out = field(out, 2, one)
	}
	for name, n := range b.BlockTypes {
		one := field(field(nil, 1, []byte(name)), 2, n.Block.encode())
		nesting := uint64(slices.Index([]string{"", "single", "list", "set", "map", "group"}, n.NestingMode))
		for number, value := range map[protowire.Number]uint64{3: nesting, 4: n.MinItems, 5: n.MaxItems} {
			one = protowire.AppendVarint(protowire.AppendTag(one, number, protowire.VarintType), value)
		}
		out = field(out, 3, one)
	}
	return out
}

// field appends a protobuf field of type string, bytes or message.
func field(to []byte, number protowire.Number, value []byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(to, number, protowire.BytesType), value)
}

// rawCodec is a gRPC codec that passes messages through as raw bytes.
type rawCodec struct{}

func (rawCodec) Name() string { return "raw" }

func (rawCodec) Marshal(v any) ([]byte, error) { return v.([]byte), nil }

func (rawCodec) Unmarshal(data []byte, v any) error {
	*v.(*[]byte) = data
	return nil
}
