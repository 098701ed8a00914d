package deploy_test

import (
	"bytes"
	"crypto/ed25519"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/hosts"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const cloudClientSecret = "secret-of-the-client"

// cloudRun is a copy of the cloud example with one cloud's file. Terraform and the real provider run in a
// network namespace that has no route to the outside.
type cloudRun struct {
	cloudFile

	host *hosts.Host
	dir  string
	env  []string
	vars cloudVariables

	publishImage func()           // makes a newer Debian image available
	takeCalls    func() []awsCall // returns the recorded API calls; nil for clouds other than AWS
}

// cloudVariables has the variables that the tests edit.
type cloudVariables struct {
	Name    string            `json:"name"`
	Domain  string            `json:"domain"`
	Regions map[string]string `json:"regions"`
	CIDRs   []string          `json:"admin_cidrs"`
	Key     string            `json:"ssh_public_key"`
}

func newCloudRun(t *testing.T, file cloudFile) *cloudRun {
	t.Helper()
	harness.NeedsReleaseTools(t, "terraform")
	network := must.Get(hosts.New(hosts.Place{Name: "office", Address: netip.MustParseAddr(officeAddress)}))
	t.Cleanup(network.Close)

	root := t.TempDir()
	must.Do(t, os.CopyFS(root, os.DirFS("../deploy/terraform")))
	r := &cloudRun{cloudFile: file, host: network.Host("office"), dir: filepath.Join(root, "examples/cloud")}
	r.env = []string{
		"PATH=" + os.Getenv("PATH"), "HOME=" + r.dir, "CHECKPOINT_DISABLE=1", "TF_IN_AUTOMATION=1",
		"TF_VAR_client_secret=" + cloudClientSecret, "TF_DISABLE_PLUGIN_TLS=1", "GOGC=400",
		"TF_LOG_SDK=off", "TF_LOG_PROVIDER_AWS=off", // with -debug, the provider would trace every call
	}
	must.Do(t, os.Rename(r.path("clouds/"+file.name+".tf"), r.path(file.name+".tf")))

	// No machine exists, so the module's script only reports a host key.
	r.write(t, "../../modules/hosts/scripts/mesh.sh",
		`[ "$1" != save_host_key ] || { mkdir -p "${KEY_FILE%/*}"; echo ssh-ed25519 AAAA >"$KEY_FILE"; }`)

	mirror := os.Getenv("IAPMESH_RELEASE") + "/terraform"
	r.write(t, ".terraformrc",
		fmt.Sprintf("provider_installation {\n  filesystem_mirror { path = %q }\n}", mirror))

	r.write(t, "iapmesh_amd64.deb", "")
	r.write(t, "terraform.tfvars", file.tfvars+`
		package       = "iapmesh_amd64.deb"
		oidc          = { issuer = "https://sso.example.com", client_id = "mesh" }
		allowed_users = ["example.com"]`)
	r.vars = cloudVariables{
		Name: "iapmesh", Domain: "apps.example.com", CIDRs: []string{"192.0.2.0/24"}, Key: newPublicKey(),
		Regions: map[string]string{},
	}
	for _, region := range file.regions[:3] {
		r.vars.Regions[region] = file.small
	}

	file.start(t, r)
	r.terraform(t, "init")
	return r
}

func newPublicKey() string {
	key, _, _ := ed25519.GenerateKey(nil)
	return strings.TrimSpace(string(ssh.MarshalAuthorizedKey(must.Get(ssh.NewPublicKey(key)))))
}

// withoutAccess replaces access.tf with a stub, which removes the resources that need a running mesh.
func (r *cloudRun) withoutAccess(t *testing.T) {
	t.Helper()
	r.write(t, "access.tf", `
		locals {
		  sign_in_host = "auth.${var.domain}"
		  demo_host    = "demo.${var.domain}"
		}
		resource "terraform_data" "ready" { input = local.dns_record }`)
	r.write(t, "access_override.tf", `data "iapmesh_disruption" "now" { count = 0 }`)
	r.write(t, "resize.sh", "")
}

func (r *cloudRun) path(name string) string { return filepath.Join(r.dir, name) }

func (r *cloudRun) write(t *testing.T, name, text string) {
	t.Helper()
	harness.WriteFile(t, r.path(name), text)
}

// startProvider starts one provider process for all commands, because starting it takes longer than a plan.
func (r *cloudRun) startProvider(t *testing.T, prefix, name, debugFlag string) {
	t.Helper()
	programs := must.Get(filepath.Glob(prefix + "/plugins/*/hashicorp/" + name + "/*/linux_*/terraform-*"))
	if len(programs) != 1 {
		t.Fatalf("%s providers in %q = %q, want one", name, prefix, programs)
	}

	out := &harness.Output{}
	cmd := exec.Command(programs[0], debugFlag)
	cmd.Env, cmd.Stdout = r.env, out
	must.Do(t, r.host.Start(cmd))
	t.Cleanup(func() { _ = cmd.Process.Kill(); _ = cmd.Wait() })

	harness.Eventually(t, machineWithin, "the provider listens", func() error {
		found := regexp.MustCompile(`TF_REATTACH_PROVIDERS='(.*)'`).FindStringSubmatch(out.String())
		if found == nil {
			return errors.New("the provider has not printed its address")
		}
		r.env = append(r.env, "TF_REATTACH_PROVIDERS="+found[1])
		return nil
	})
}

// serve starts an HTTPS server in the namespace, which the provider trusts, and returns its address.
func (r *cloudRun) serve(t *testing.T, handler http.Handler) string {
	t.Helper()
	var listener net.Listener
	must.Do(t, r.host.Do(func() (err error) {
		listener, err = net.Listen("tcp", "127.0.0.1:0")
		return err
	}))
	server := &httptest.Server{Listener: listener, Config: &http.Server{Handler: handler}}
	server.Config.ErrorLog = log.New(io.Discard, "", 0) // Google's provider probes for metadata without TLS
	server.StartTLS()
	t.Cleanup(server.Close)

	certificate := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	r.write(t, "api.crt", string(certificate))
	// The server is also the provider's HTTP proxy, so it receives and refuses requests for any other host.
	r.env = append(r.env, "SSL_CERT_FILE="+r.path("api.crt"),
		"HTTPS_PROXY="+server.URL, "HTTP_PROXY="+server.URL)
	return listener.Addr().String()
}

func startMotoCloud(t *testing.T, r *cloudRun) {
	t.Helper()
	r.env = append(r.env, "AWS_ENDPOINT_URL=http://127.0.0.1:5001", "AWS_EC2_METADATA_DISABLED=true",
		"AWS_ACCESS_KEY_ID=administrator", "AWS_SECRET_ACCESS_KEY=none",
		"MOTO_ACCOUNT_ID=136693071363", // Debian's account, so that the test can publish images
		"MOTO_EC2_LOAD_DEFAULT_AMIS=false")
	moto := &motoAccount{host: r.host, env: r.env}
	moto.serveAPI(t)
	r.takeCalls = moto.takeCalls
	r.startProvider(t, os.Getenv("IAPMESH_AWS"), "aws", "-debug")

	// Moto takes the service and the region from the signature, and verifies nothing.
	client := &http.Client{Transport: &http.Transport{DialContext: r.host.Dial}}
	post := func(region, service, path, body string) {
		url, reader := "http://127.0.0.1:5000"+path, strings.NewReader(body)
		request := must.Get(http.NewRequestWithContext(t.Context(), http.MethodPost, url, reader))
		request.Header.Set("Authorization",
			fmt.Sprintf("AWS4-HMAC-SHA256 Credential=debian/20260101/%s/%s/aws4_request", region, service))
		if service == "ec2" {
			request.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		}

		response, err := client.Do(request)
		must.Do(t, err)
		must.Do(t, response.Body.Close())
		if response.StatusCode >= http.StatusBadRequest {
			t.Fatalf("Moto returned status %s for the request %s, want success", response.Status, body)
		}
	}

	post("us-east-1", "route53", "/2013-04-01/hostedzone", "<CreateHostedZoneRequest>"+
		"<Name>example.com</Name><CallerReference>1</CallerReference></CreateHostedZoneRequest>")
	r.publishImage = func() {
		for _, region := range r.regions {
			post(region, "ec2", "/", "Action=RegisterImage&Version=2016-11-15&Name=debian-12-amd64-1")
		}
	}
	r.publishImage()
}

func startFakeGoogle(t *testing.T, r *cloudRun) {
	t.Helper()
	api := newFakeGoogle()
	address := r.serve(t, api)
	url := "https://" + address
	r.env = append(r.env, "GOOGLE_OAUTH_ACCESS_TOKEN=none", "GCE_METADATA_HOST="+address,
		"GOOGLE_COMPUTE_CUSTOM_ENDPOINT="+url+"/compute/v1/", "GOOGLE_DNS_CUSTOM_ENDPOINT="+url+"/dns/v1/",
		"GOOGLE_SERVICE_USAGE_CUSTOM_ENDPOINT="+url+"/v1/",
		"GOOGLE_RESOURCE_MANAGER_CUSTOM_ENDPOINT="+url+"/v1/")
	r.publishImage = api.publishImage
	r.startProvider(t, os.Getenv("IAPMESH_CLOUDS"), "google", "-debug")

	// By default, the provider waits for seconds to batch its calls.
	r.write(t, "fast_override.tf", "provider \"google\" {\n  batching { enable_batching = false }\n}")
}

func startFakeAzure(t *testing.T, r *cloudRun) {
	t.Helper()
	api := newFakeAzure()
	address := r.serve(t, api)
	r.env = append(r.env, "ARM_METADATA_HOSTNAME="+address, "ARM_USE_CLI=false", "ARM_USE_MSI=false",
		"ARM_TENANT_ID=tenant", "ARM_CLIENT_ID=terraform", "ARM_CLIENT_SECRET=none",
		"ARM_PROVIDER_ENHANCED_VALIDATION=false")
	r.publishImage = api.publishImage
	r.startProvider(t, os.Getenv("IAPMESH_CLOUDS"), "azurerm", "-debuggable")
}

// terraform runs a Terraform command, and returns its standard output. A failure that the command reports
// as a JSON diagnostic is left for the caller to check; any other failure ends the test.
func (r *cloudRun) terraform(t *testing.T, args ...string) []byte {
	t.Helper()
	var stdout, stderr bytes.Buffer
	cmd := exec.CommandContext(t.Context(), "terraform", args...)
	cmd.Dir, cmd.Env, cmd.Stdout, cmd.Stderr = r.dir, r.env, &stdout, &stderr
	must.Do(t, r.host.Start(cmd))

	if err := cmd.Wait(); err != nil && !strings.Contains(stdout.String(), `"severity":"error"`) {
		t.Fatalf("terraform %s: %v\n%s%s", args[0], err, &stdout, &stderr)
	}
	return stdout.Bytes()
}

// cloudEvent is a line of Terraform's JSON output.
type cloudEvent struct {
	Type         string
	Change, Hook struct {
		Action   string
		Resource struct {
			Addr, Module string
			Type         string `json:"resource_type"`
		}
	}
}

func (r *cloudRun) events(t *testing.T, args ...string) ([]cloudEvent, diagnostics) {
	t.Helper()
	out := r.terraform(t, slices.Insert(args, 1, "-json")...)

	var events []cloudEvent
	for line := range bytes.Lines(out) {
		var event cloudEvent
		must.Do(t, json.Unmarshal(line, &event))
		events = append(events, event)
	}

	found := diagnosticsIn(t, out)
	found.warnings = slices.DeleteFunc(found.warnings, func(warning string) bool {
		return strings.HasPrefix(warning, "There is no profile yet") // no mesh is ever created
	})
	return events, found
}

// plan saves a plan, and returns its changes in the cloud, such as `update aws_instance.node["eu-west-1"]`.
func (r *cloudRun) plan(t *testing.T, flags ...string) ([]string, diagnostics) {
	t.Helper()
	r.write(t, "terraform.tfvars.json", string(must.Get(json.Marshal(r.vars))))
	events, found := r.events(t, append([]string{"plan", "-out=plan"}, flags...)...)

	var changes []string
	for _, event := range events {
		if event.Type == "planned_change" && event.Change.Resource.Type != "terraform_data" {
			changes = append(changes, event.Change.Action+" "+event.Change.Resource.Addr)
		}
	}
	slices.Sort(changes)
	return changes, found
}

// apply applies the saved plan.
func (r *cloudRun) apply(t *testing.T, warns string) []cloudEvent {
	t.Helper()
	events, found := r.events(t, "apply", "-parallelism=50", "plan")
	found.want(t, warns, "")
	awaitNextSecond(t)
	return events
}

// deployment reads the Terraform state, and returns the cloud resources in it.
func (r *cloudRun) deployment(t *testing.T) cloudDeployment {
	t.Helper()
	var state struct {
		Values struct {
			Root struct{ Resources []cloudResource } `json:"root_module"`
		}
	}
	must.Do(t, json.Unmarshal(r.terraform(t, "show", "-json"), &state))

	d := cloudDeployment{
		machines: map[string]cloudMachine{}, addresses: map[string]string{}, access: map[string][]string{},
	}
	for _, resource := range state.Values.Root.Resources {
		if resource.Mode == "managed" {
			r.add(&d, t, resource)
		}
	}
	return d
}
