package deploy_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/hosts"
)

const hybridExample = "deploy/terraform/examples/hybrid"

// hybrid is the environment that the hybrid example's README requires: a data centre and a Kubernetes
// cluster that can reach each other.
type hybrid struct {
	*dataCentre
	cluster *harness.KubeCluster
	ana     idp.User
}

// TestReleaseHybridExampleJoinsMachinesAndKubernetes follows the README of the example that joins machines and Kubernetes.
func TestReleaseHybridExampleJoinsMachinesAndKubernetes(t *testing.T) {
	t.Parallel()
	harness.NeedsReleaseTools(t, "terraform", "ssh", "jq", "curl", "ip", "systemd-nspawn")
	h := newHybrid(t)
	h.follows("## Deploy")
	h.does("terraform plan -detailed-exitcode")
	before := h.readsStatus("eu-1", "eu-2", "eu-3", "us-0", "us-1")

	t.Log("one sign-in opens both applications through both regions")

	machine := func(ctx context.Context, network, _ string) (net.Conn, error) {
		return h.office.Dial(ctx, network, "10.1.0.2:443")
	}
	pods := h.cluster.DialService("us --namespace iapmesh", "443")
	jar := h.signsIn(pods)

	entrances := map[string]*http.Client{}
	for name, dial := range map[string]dialFunc{"a machine": machine, "the pods": pods} {
		entrances[name] = dev.Client(dev.Config{CA: h.authority.Pool(), Dial: dial, NoRedirects: true,
			Timeout: harness.RequestWithin})
		entrances[name].Jar = jar
		t.Cleanup(entrances[name].CloseIdleConnections)
	}
	h.opensApplications(entrances, true)

	t.Log("the keys of the pods and of a machine are rotated")
	const readKey = "kubectl get secret iapmesh-join --namespace iapmesh -o jsonpath={.data.key} | base64 -d"
	old := h.does(readKey)
	h.does("! PATH=$PWD/broken:$PATH terraform apply -var key_version=2")
	h.follows("## Rotate")
	h.does("iapmesh rotate key " + before["eu-2"].Node.BoundKey + " --wait --key-out eu-2.key")
	if h.does(readKey) == old {
		t.Error("the Kubernetes Secret still has the old join key after the rotation")
	}
	harness.Eventually(t, machineWithin, "the nodes are bound to the new keys", func() error {
		after := h.readsStatus("eu-1", "eu-2", "eu-3", "us-0", "us-1")
		for _, name := range []string{"eu-2", "us-0", "us-1"} {
			if after[name].Node.BoundKey == before[name].Node.BoundKey {
				return errors.New(name + " has its old key")
			}
			if !after[name].Report.StartedAt.AsTime().Equal(before[name].Report.StartedAt.AsTime()) {
				t.Fatalf("%s restarted during the key rotation, want it to keep running", name)
			}
		}
		return nil
	})
	h.does(`kubectl scale statefulset us --namespace iapmesh --replicas 3
		kubectl rollout status statefulset us --namespace iapmesh --timeout 10m
		iapmesh describe key us-east-pods | grep us-2`)
	outsider := h.startsOutsider()
	h.opensApplications(entrances, true)

	t.Log("a user is revoked")
	h.follows("## Revoke")
	h.opensApplications(entrances, false)
	h.does("iapmesh verify audit")

	places := h.does("cat terraform.tfstate* printed arguments")
	for i, secret := range []string{"iapk_", "PRIVATE KEY", hybridClientSecret} {
		if strings.Contains(places, secret) {
			t.Errorf("secret number %d leaked into Terraform's state or output, or into command arguments", i)
		}
	}

	t.Log("everything is destroyed")
	h.does(`IAPMESH_DESTROY=mesh.example.com terraform destroy
		[ -z "$(kubectl get pods,pvc --namespace iapmesh -o name)" ]`)
	if err := outsider.Wait(); outsider.ProcessState.ExitCode() != 3 {
		t.Errorf("after destroy, the node that joined outside Terraform exited with %v, want exit status 3 (revoked)", err)
	}
	for _, m := range h.running() {
		m.runShell(requireUninstalled)
	}
}

const hybridClientSecret = "secret of the client"

type dialFunc = func(ctx context.Context, network, address string) (net.Conn, error)

func newHybrid(t *testing.T) *hybrid {
	t.Helper()
	h := &hybrid{cluster: harness.StartKubernetes(t), dataCentre: newDataCentre(t),
		ana: idp.User{Username: "ana@example.com", Password: harness.UserSecret, Groups: []string{"staff"}}}

	resolver := filepath.Join(h.image, "etc/resolv.conf")
	h.must(errors.Join(os.RemoveAll(resolver), os.WriteFile(resolver, []byte("nameserver "+harness.KubeAddress), 0o644)))

	variables := strings.NewReplacer("iapmesh_1.2.3_amd64.deb", h.only(os.Getenv("IAPMESH_RELEASE")+"/*_amd64.deb"),
		"sso.example.com", "sso.example.com:9443",
		`user = "admin"`, `user = "admin", config_file = "/dev/null", identity_file = "`+h.Dir+`/id"`,
	).Replace(readmeExample(t, hybridExample, "## Deploy", "hcl"))

	h.connect(h.office)
	for i := 1; i <= 3; i++ {
		name := fmt.Sprint("eu-", i)
		entry := h.machine(name, fmt.Sprint("10.1.0.", i), "eu-west")
		h.connect(h.byName[name].host)
		variables = strings.Replace(variables, fmt.Sprintf(`"ssh-ed25519 AAAA%d"`, i), `"`+entry.HostKey+`"`, 1)
	}
	h.servesProviderAndApplications()

	home := t.TempDir()
	h.must(os.CopyFS(filepath.Join(home, "deploy"), os.DirFS("../deploy")))
	h.does("ln -s $PWD/arguments " + filepath.Join(home, hybridExample))
	h.Dir = filepath.Join(home, hybridExample)

	cert, key, err := h.authority.WriteLeaf(t.TempDir(), "apps", "auth.example.com", "wiki.example.com",
		"shop.example.com")
	h.must(errors.Join(err, harness.Exec("cp", cert, h.Dir+"/apps.crt"), harness.Exec("cp", key, h.Dir+"/apps.key")))
	harness.WriteFile(t, h.Dir+"/terraform.tfvars", fmt.Sprintf("%skubeconfig = %q\nissuer_ca_file = %q\nservice_type = %q\n",
		variables, h.cluster.Dir+"/kubeconfig", h.authority.CertFile(), "NodePort"))
	harness.WriteFile(t, home+"/terraformrc", fmt.Sprintf(
		"provider_installation {\n filesystem_mirror { path = %q }\n filesystem_mirror { path = %q }\n}\n",
		h.cluster.Programs+"/plugins", os.Getenv("IAPMESH_RELEASE")+"/terraform"))
	// Install a broken kubectl in broken/, which fails only after the mesh has rotated the key.
	h.does(`mkdir broken; printf '#!/bin/sh\n[ "$1" = get ]\n' >broken/kubectl; chmod +x broken/kubectl`)

	h.Profile = "hybrid"
	h.Env = append(h.Env, "HOME="+home, "XDG_CONFIG_HOME=", "IAPMESH_PROFILE=hybrid",
		"PATH="+h.does("echo $PATH")+":"+h.cluster.Programs+"/bin", "KUBECONFIG="+h.cluster.Dir+"/kubeconfig",
		"TF_CLI_CONFIG_FILE="+home+"/terraformrc", "TF_CLI_ARGS_apply=-auto-approve",
		"TF_CLI_ARGS_destroy=-auto-approve", "TF_VAR_client_secret="+hybridClientSecret)
	h.Start = func(cmd *exec.Cmd) error { // run commands with the cluster's DNS resolver
		cmd.Args = append([]string{"unshare", "--mount", "sh", "-ec",
			`mount --bind "$0" /etc/resolv.conf; exec "$@"`, resolver, cmd.Path}, cmd.Args[1:]...)
		cmd.Path = "/usr/bin/unshare"
		return h.office.Start(cmd)
	}
	return h
}

// connect links a host to the cluster with a veth pair, and adds routes to the cluster's machine and its
// pods.
func (h *hybrid) connect(host *hosts.Host) {
	h.t.Helper()
	cable := fmt.Sprint("dc", host.Address().As4()[3])
	h.must(host.Do(func() error {
		return harness.Exec("sh", "-ec", fmt.Sprintf(`ip link add cluster type veth peer name %[1]s netns %[2]d
			ip link set cluster up
			ip route add %[3]s dev cluster src %[4]s
			ip route add 10.244.0.0/24 via %[3]s src %[4]s`, cable, h.cluster.PID, harness.KubeAddress, host.Address()))
	}))
	h.cluster.Does(fmt.Sprintf("ip link set %[1]s up; ip route add %[2]s dev %[1]s src %[3]s",
		cable, host.Address(), harness.KubeAddress))
}

// servesProviderAndApplications starts the identity provider, the application wiki in the data centre, and
// the application shop in the cluster. Both applications respond with the caller's address.
func (h *hybrid) servesProviderAndApplications() {
	h.t.Helper()

	provider, err := idp.New(idp.Config{Issuer: "https://sso.example.com:9443", ClientID: "iapmesh",
		ClientSecret: hybridClientSecret, Users: []idp.User{h.ana},
		RedirectURIs: []string{"https://auth.example.com/.iapmesh/callback"}})
	h.must(err)
	h.serve(h.office, 9443, provider.Handler(), "sso.example.com")

	echoRemoteAddr := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.WriteString(w, r.RemoteAddr)
	})
	h.serve(h.office, 8000, echoRemoteAddr)
	clusterHost, err := hosts.Open(fmt.Sprintf("/proc/%d/ns/net", h.cluster.PID))
	h.must(err)
	h.serve(clusterHost, 8080, echoRemoteAddr)
	h.cluster.Write("shop.yaml", `---
{apiVersion: v1, kind: Service, metadata: {name: shop}, spec: {ports: [{port: 8080}]}}
---
{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, ports: [{name: "", port: 8080}],
 metadata: {name: shop, labels: {kubernetes.io/service-name: shop}}, endpoints: [{addresses: [`+harness.KubeAddress+`]}]}`)
	h.cluster.Does("kubectl create -f shop.yaml")
}

// startsOutsider joins a node without Terraform, with the rotated key of a machine.
func (h *hybrid) startsOutsider() *exec.Cmd {
	h.t.Helper()
	harness.WriteFile(h.t, filepath.Join(h.Dir, "outsider.yaml"), fmt.Sprintf(`{name: outsider, region: eu-west,
 roles: [proxy], data_dir: outsider, tls: {certificates: [{cert_file: apps.crt, key_file: apps.key}]},
 listen: {mesh: "%[1]s:7443", gossip: "%[1]s:7946", proxy: "%[1]s:8443", ops: "127.0.0.1:9464"},
 join: {addresses: ["10.1.0.1:7443"], key: {file: eu-2.key}}}`, officeAddress))

	ctx, cancel := context.WithTimeout(h.t.Context(), 2*machineWithin)
	h.t.Cleanup(cancel)
	node := exec.CommandContext(ctx, harness.Binary(h.t), "run", "--config", "outsider.yaml")
	node.Dir, node.Env, node.Stderr = h.Dir, h.Env, h.t.Output()
	h.must(h.Start(node))
	h.t.Cleanup(func() { _ = node.Wait() })
	h.does("curl -fsS --retry 300 --retry-delay 1 --retry-all-errors http://127.0.0.1:9464/readyz")
	return node
}

// follows runs the commands of a section of the README.
func (h *hybrid) follows(heading string) {
	h.t.Helper()
	h.does("{\n" + readmeExample(h.t, hybridExample, heading, "sh") + "} 2>&1 | tee -a printed")
}

// readsStatus gets the mesh's status with the README's grpcurl command, and checks that the mesh has
// exactly the named nodes, all of them live.
func (h *hybrid) readsStatus(names ...string) map[string]*iapmeshv1.NodeStatus {
	h.t.Helper()
	var response iapmeshv1.GetStatusResponse
	text := h.does(readmeExample(h.t, hybridExample, "## Read the status", "sh"))
	h.must(protojson.Unmarshal([]byte(text), &response))

	nodes, live := map[string]*iapmeshv1.NodeStatus{}, []string{}
	for _, n := range response.GetStatus().GetNodes() {
		if nodes[n.Node.Name] = n; n.Live {
			live = append(live, n.Node.Name)
		}
	}
	if slices.Sort(live); !slices.Equal(live, names) || len(nodes) != len(names) {
		h.t.Fatalf("live nodes = %q, want exactly %q; status:\n%s", live, names, h.does("iapmesh status"))
	}
	return nodes
}

// signsIn types the password once, and returns the cookies of both applications.
func (h *hybrid) signsIn(proxy dialFunc) http.CookieJar {
	h.t.Helper()
	browser := dev.NewBrowser(dev.Config{CA: h.authority.Pool(), Timeout: harness.RequestWithin,
		Dial: func(ctx context.Context, network, address string) (net.Conn, error) {
			if address == "sso.example.com:9443" {
				return h.office.Dial(ctx, network, officeAddress+":9443")
			}
			return proxy(ctx, network, address)
		}})
	defer browser.Client.CloseIdleConnections()

	wiki, err1 := browser.SignIn(h.t.Context(), "https://wiki.example.com/", h.ana.Username, h.ana.Password)
	shop, err2 := browser.Get(h.t.Context(), "https://shop.example.com/")
	h.must(errors.Join(err1, err2))
	for _, page := range []*http.Response{wiki, shop} {
		if a, err := harness.ReadAnswer(page); err != nil || a.Status != http.StatusOK {
			h.t.Fatalf("GET %s after sign-in: got status %d, body %q, error %v; want 200", a.URL, a.Status, a.Body, err)
		}
	}
	return browser.Client.Jar
}

// opensApplications requests both applications through every entrance. If allowed is set, each application
// must be reached from a proxy in its own region, wherever the user enters. Otherwise every request must be
// refused.
func (h *hybrid) opensApplications(entrances map[string]*http.Client, allowed bool) {
	h.t.Helper()
	for entrance, client := range entrances {
		for name, caller := range map[string]string{"wiki": "10.1.0.", "shop": "10.244.0."} {
			response, err := client.Get("https://" + name + ".example.com/")
			h.must(err)
			a, err := harness.ReadAnswer(response)
			h.must(errors.Join(err, response.Body.Close()))
			served := a.Status == http.StatusOK && strings.HasPrefix(string(a.Body), caller)
			refused := a.Status == http.StatusUnauthorized || a.Status == http.StatusForbidden
			if served != allowed || refused == allowed {
				h.t.Errorf("request to %s through %s: got status %d and body %q, want allowed = %v (if so, from an address that begins with %v)",
					name, entrance, a.Status, a.Body, allowed, caller)
			}
		}
	}
}
