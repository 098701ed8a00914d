package e2e_test

import (
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// kubectlStory is a real Kubernetes cluster behind the mesh, set up as docs/kubernetes-access.md describes.
// Only us-east can reach the cluster, and users connect to eu-west. Their tools run on the cluster's
// machine, from which only the nodes' ports are reachable.
type kubectlStory struct {
	t        *testing.T
	mesh     *harness.DevMesh
	cluster  *harness.KubeCluster // direct access as the cluster's administrator, bypassing the mesh
	ana, bob *harness.KubeCluster // ana may write; bob may only read
}

const kubeHost = "prod.localhost"

// TestKubectlAccessesAPIServerAsSignedInUser covers what needs only an API server. TestKubectlWithPods covers the features that need
// running pods.
func TestKubectlAccessesAPIServerAsSignedInUser(t *testing.T) {
	t.Parallel()
	cluster := harness.StartKubeAPI(t)
	s := startKubectlStory(t, cluster, cluster.MakesToken)

	s.actsAsTheUser()
	s.ana.Does("kubectl run web --image registry.example.com/pause:1")
	s.readsOnly("exec web -- true", "get --raw /api/v1/namespaces/default/pods/web/proxy/", "delete pod web")
	s.prints(s.bob, `export KUBECONFIG=$PWD/own.yaml; kubectl config set-context mine >&2
		iapmesh kubeconfig --all --merge >&2; kubectl config get-contexts mine -o name
		kubectl --context $(kubectl config get-contexts -o name | grep -vx mine) get pods -o name`,
		"mine\npod/web")

	s.refusesUnrecordedSPDY()
	s.watchesByWebSocket()
	s.usesTheTokenOfAProxy()

	watch := s.opens("kubectl get pods --watch -o name", "pod/web")
	s.revokes(watch)

	doctorSays(s.mesh, "it accepts a request with the route's headers")
	cluster.Does("kubectl delete clusterrolebinding iapmesh-gateway")
	doctorSays(s.mesh, "it does not let the route's credential impersonate users")
}

const onlySPDY = "export KUBECTL_REMOTE_COMMAND_WEBSOCKETS=false KUBECTL_PORT_FORWARD_WEBSOCKETS=false; "

// refusesUnrecordedSPDY checks that kubectl exec over SPDY is refused on a route that records output. It
// needs a pod that is assigned to a node, but no kubelet.
func (s *kubectlStory) refusesUnrecordedSPDY() {
	s.t.Helper()
	s.cluster.Does(`echo '{apiVersion: v1, kind: Node, metadata: {name: absent},
		status: {addresses: [{type: InternalIP, address: 127.0.0.1}]}}' | tr -d '\t' | kubectl create -f -
		kubectl run placed --image registry.example.com/pause:1 --overrides '{"spec": {"nodeName": "absent"}}'`)
	s.ana.Refuses(onlySPDY+"kubectl exec placed -- true", "iapmesh: This route records the output of commands")
}

// runsCommandsBySPDY temporarily turns off content recording, and checks that kubectl exec then works over
// SPDY.
func (s *kubectlStory) runsCommandsBySPDY() {
	s.t.Helper()
	route := s.cluster.Dir + "/route.yaml"
	harness.ReplaceInFile(s.t, route, "content: true", "content: false")
	s.mesh.Run("apply", "-f", route, "--wait")
	s.prints(s.ana, onlySPDY+"echo by SPDY | kubectl exec -i web -- sh -c 'cat; exit 3' || echo $?", "by SPDY\n3")
	harness.ReplaceInFile(s.t, route, "content: false", "content: true")
	s.mesh.Run("apply", "-f", route, "--wait")
}

// watchesByWebSocket opens a watch over a WebSocket as a read-only user, as a dashboard would.
func (s *kubectlStory) watchesByWebSocket() {
	s.t.Helper()
	url := s.mesh.In("eu-west").URL(kubeHost, "")
	s.prints(s.bob, `curl -si --http1.1 -m 2 -o answer --cacert "$SSL_CERT_FILE" -H "Origin: http://localhost:4466" \
		-H "Authorization: Bearer $(iapmesh token `+url+`)" -H "Connection: Upgrade" -H "Upgrade: websocket" \
		-H "Sec-WebSocket-Version: 13" -H "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==" \
		"`+strings.TrimSuffix(url, "/")+`/api/v1/pods?watch=1" || true; head -c 12 answer`, "HTTP/1.1 101")
}

func TestKubectlWithPods(t *testing.T) {
	if os.Getenv("IAPMESH_APPS") == "" {
		t.Skip("make e2e-apps runs this test")
	}
	cluster := harness.StartKubeMachine(t, harness.NewKubeCgroups(t))
	cluster.Await("the machine is ready",
		"kubectl wait --for=condition=Ready node/node && kubectl get serviceaccount default")
	cluster.Does("sh images.sh")

	s := startKubectlStory(t, cluster, func() {
		cluster.Await("the Secret has a token",
			"kubectl -n kube-system get secret iapmesh-gateway -o jsonpath={.data.token} | grep .")
	})
	s.bob.Does("kubectl get pods") // allowed by the guide's role alone
	s.actsAsTheUser()

	s.ana.Write("web/Chart.yaml", "{apiVersion: v2, name: web, version: 1.0.0}")
	s.ana.Write("web/templates/pod.yaml", `---
{apiVersion: v1, kind: Pod, metadata: {name: web}, spec: {terminationGracePeriodSeconds: 1, containers: [
 {name: web, image: "registry.example.com/pause:1", stdin: true, command: [/bin/sh, -c,
  'echo served >/tmp/index.html; httpd -p 8080 -h /tmp; echo started; while read -r l; do echo "got $l"; done']}]}}`)
	s.prints(s.ana, "helm install web ./web --wait >/dev/null; helm list -q", "web")
	s.prints(s.bob, "kubectl logs web", "started")
	s.prints(s.ana, "echo 6 7 | kubectl exec -i web -- sh -c 'read a b; echo $((a * b)); exit 3' || echo $?", "42\n3")
	// script reads from a FIFO, because at the end of its input it would type a character that the terminal
	// echoes.
	s.prints(s.ana, `mkfifo keys; script <>keys -qec 'stty cols 132 rows 43
		kubectl exec -it web -- sh -c "test -t 1 && echo in a termi\\nal"' /dev/null`, "in a terminal")

	s.ana.Does(`head -c 20M /dev/urandom >up; kubectl cp up web:/tmp/file; kubectl cp web:/tmp/file down; cmp up down`)
	s.prints(s.ana, "kubectl get --raw /api/v1/namespaces/default/pods/web:8080/proxy/", "served")
	s.readsOnly("exec web -- true", "attach web", "port-forward web 18081:8080", "cp web:/tmp/file other",
		"get --raw /api/v1/namespaces/default/pods/web:8080/proxy/")

	s.ana.Does("cp -r web other; sed -i 's/{name: web}/{name: other}/' other/templates/pod.yaml")
	s.ana.Does("helm install other ./other; helm upgrade other ./other; helm uninstall other --wait")
	s.servesAService()
	s.runsCommandsBySPDY()

	streams := []<-chan time.Time{
		s.opens("kubectl get pods --watch -o name", "pod/web"),
		s.opens("kubectl exec web -- sh -c 'echo open; sleep 1000'", "open"),
		s.opens("(while echo line; do sleep 0.2; done) | kubectl attach -i web", "got line"),
		s.opens("kubectl logs -f web", "got line"),
		s.opens("kubectl port-forward web 18080:8080", "Forwarding"),
		s.opens(onlySPDY+"kubectl port-forward web 18082:8080", "Forwarding"),
	}
	s.prints(s.ana, "curl -sS http://127.0.0.1:18080/", "served")
	s.prints(s.ana, "curl -sS http://127.0.0.1:18082/", "served")

	took := s.revokes(streams...)
	t.Logf("the last of %d streams ended %s after the revocation was in force", len(streams), took)
	if took > time.Second {
		t.Errorf("a stream stayed open for %s after the revocation, want at most 1s", took)
	}
	s.isRecorded()
}

// guideBlock returns the nth code block below a heading of the guide, adapted to the groups and regions of
// iapmesh dev.
func guideBlock(t *testing.T, heading string, n int) string {
	t.Helper()
	page, err := os.ReadFile("../docs/kubernetes-access.md")
	_, below, _ := strings.Cut(string(page), "## "+heading+"\n")
	blocks := regexp.MustCompile("(?s)```\\w+\n(.*?)```").FindAllStringSubmatch(below, n+1)
	if err != nil || len(blocks) <= n {
		t.Fatalf("the guide has no block %d below %q: %v", n, heading, err)
	}
	return strings.NewReplacer("okta/sre", "dev/engineering", "okta/eng", "dev/finance", "[okta]", "[dev]",
		"--region eu-west", "--region us-east").
		Replace(blocks[n][1])
}

// startKubectlStory follows the guide's setup steps. awaitToken must block until the mesh's Kubernetes
// Secret has its token.
func startKubectlStory(t *testing.T, cluster *harness.KubeCluster, awaitToken func()) *kubectlStory {
	t.Helper()
	m := harness.StartMesh(t)
	s := &kubectlStory{t: t, mesh: m, cluster: cluster}
	for _, r := range m.Regions {
		forwardOutOfCluster(cluster, r.API)
		forwardOutOfCluster(cluster, r.Proxy)
	}

	cluster.Does("echo 127.0.0.1 " + kubeHost + " >>/etc/hosts\n" + guideBlock(t, "Set up the cluster", 0))
	awaitToken()
	cluster.Does("export IAPMESH_PROFILE=" + m.Profile + "\n" +
		strings.Replace(guideBlock(t, "Set up the cluster", 1), "eu-west", "us-east", 1))

	upstream := fmt.Sprintf(`"https://%s", server_name: %s, ca: %q, region: us-east`, forwardIntoCluster(cluster, harness.KubeAddress+":6443"),
		harness.KubeAddress, cluster.Does("cat ca.crt"))
	cluster.Write("route.yaml", strings.NewReplacer(`"https://10.0.0.2:6443", region: eu-west`, upstream,
		"prod.k8s.example.com", kubeHost).Replace(guideBlock(t, "Add the route", 0))+"audit: {content: true}\n")
	m.Run("apply", "-f", cluster.Dir+"/route.yaml", "--wait")

	here := m.In("eu-west")
	user := func(name string) *harness.KubeCluster {
		u := *cluster
		u.Dir = t.TempDir()
		own := []string{"HOME=" + u.Dir, "XDG_CONFIG_HOME=" + u.Dir, "SSL_CERT_FILE=" + m.CAFile,
			"KUBECONFIG=" + u.Dir + "/prod.yaml", "DBUS_SESSION_BUS_ADDRESS=none:"}
		u.Env = slices.Concat(cluster.Env, own)
		u.Does("iapmesh kubeconfig " + here.URL(kubeHost, "") + " >prod.yaml")
		if name == "ana" {
			u.Refuses("kubectl get --raw /version", "Sign in: iapmesh login "+kubeHost)
		}
		m.Person(name).SignsInCommandLine(here, kubeHost, slices.Concat(m.Env, own))
		return &u
	}
	s.ana, s.bob = user("ana"), user("bob")
	return s
}

// forwardOutOfCluster forwards a loopback address on the cluster's machine to the same address in the
// test's network.
func forwardOutOfCluster(k *harness.KubeCluster, address string) {
	k.T.Helper()
	var l net.Listener
	if err := k.InNetwork(func() (err error) {
		l, err = net.Listen("tcp", address)
		return err
	}); err != nil {
		k.T.Fatal(err)
	}
	forwardConnections(k.T, l, func() (net.Conn, error) { return net.Dial("tcp", address) })
}

// forwardIntoCluster returns a loopback address in the test's network that forwards to an address on the
// cluster's machine.
func forwardIntoCluster(k *harness.KubeCluster, address string) string {
	k.T.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		k.T.Fatal(err)
	}
	forwardConnections(k.T, l, func() (conn net.Conn, err error) {
		err = k.InNetwork(func() (err error) {
			conn, err = net.Dial("tcp", address)
			return err
		})
		return conn, err
	})
	return l.Addr().String()
}

// forwardConnections forwards each connection that l accepts to a new connection from dial, until the test
// ends.
func forwardConnections(t *testing.T, l net.Listener, dial func() (net.Conn, error)) {
	t.Cleanup(func() { _ = l.Close() })
	pass := func(to, from net.Conn) {
		_, _ = io.Copy(to, from) // close on EOF and on errors alike
		_ = to.Close()
	}
	go func() {
		for {
			from, err := l.Accept()
			if err != nil {
				return
			}
			to, err := dial()
			if err != nil {
				_ = from.Close()
				continue
			}
			go pass(to, from)
			go pass(from, to)
		}
	}()
}

func (s *kubectlStory) prints(user *harness.KubeCluster, script, want string) {
	s.t.Helper()
	if got := user.Does(script); got != want {
		s.t.Errorf("output of %s = %q, want %q", script, got, want)
	}
}

// isRefused runs kubectl, which must fail with the mesh's error message. It returns the request ID.
func (s *kubectlStory) isRefused(user *harness.KubeCluster, args, why string) string {
	s.t.Helper()
	out, err := user.Try("exec 2>&1; kubectl " + args)
	found := regexp.MustCompile(`iapmesh: .*` + why + `.* Request ([0-9a-f]{32})`).FindStringSubmatch(out)
	if err == nil || found == nil {
		s.t.Fatalf("kubectl %s: want a refusal that matches %q, got success = %v and output: %s",
			args, why, err == nil, out)
	}
	if strings.Contains(out, ": unknown") {
		s.t.Errorf("kubectl %s reports the refusal as an unknown error, want it understood: %s", args, out)
	}
	return found[1]
}

func (s *kubectlStory) actsAsTheUser() {
	s.t.Helper()
	who := s.ana.Does("kubectl auth whoami")
	for _, want := range []string{`Username +iapmesh:dev/\S+`, `Groups +\[iapmesh:dev/engineering system:authenticated]`,
		`Extra: email +\[ana@example.com]`, `Extra: request-id +\[[0-9a-f]{32}]`} {
		if !regexp.MustCompile(want).MatchString(who) {
			s.t.Errorf("kubectl auth whoami lacks %s:\n%s", want, who)
		}
	}
	s.isRefused(s.bob, "get secrets --as bob --as-group system:masters", "--as")
	s.bob.Refuses("kubectl get secrets", `User "iapmesh:dev/`) // refused by Kubernetes RBAC
}

// readsOnly makes bob a cluster admin, and checks that the mesh still refuses the given kubectl commands.
func (s *kubectlStory) readsOnly(commands ...string) {
	s.t.Helper()
	s.cluster.Does("kubectl create clusterrolebinding all --clusterrole cluster-admin --group iapmesh:dev/finance")
	s.bob.Await("bob reads everything", "kubectl get secrets")
	for _, args := range commands {
		id := s.isRefused(s.bob, args, "You do not have access")
		if strings.HasPrefix(args, "get") {
			harness.Says(&s.mesh.CommandLine, false, "POST", "explain", id)
		}
	}
}

// opens starts a script as ana and waits until it prints text. The returned channel receives the time at
// which the script exits.
func (s *kubectlStory) opens(script, text string) <-chan time.Time {
	s.t.Helper()
	file, ended := filepath.Join(s.t.TempDir(), "out"), make(chan time.Time, 1)
	go func() { // The script exits at the latest when the cluster's machine stops.
		_, _ = s.ana.Try("exec >" + file + " 2>&1; " + script)
		ended <- time.Now()
	}()
	harness.Eventually(s.t, harness.DoneWithin, script+" prints "+text, func() error {
		if out, err := os.ReadFile(file); !strings.Contains(string(out), text) {
			return fmt.Errorf("%q, %w", out, err)
		}
		return nil
	})
	return ended
}

// revokes revokes ana's sessions, and returns the longest time that one of her streams stayed open
// afterwards.
func (s *kubectlStory) revokes(streams ...<-chan time.Time) (longest time.Duration) {
	s.t.Helper()
	for i, ended := range streams {
		if len(ended) > 0 {
			s.t.Fatalf("stream %d ended before the revocation, want it still open", i)
		}
	}

	s.mesh.Run("revoke", "user", "ana@example.com", "--wait")
	revoked := time.Now()
	for i, ended := range streams {
		select {
		case at := <-ended:
			longest = max(longest, at.Sub(revoked))
		case <-time.After(harness.EndWithin):
			s.t.Fatalf("stream %d is still open after the revocation, want it closed", i)
		}
	}

	s.isRefused(s.ana, "get pods", "iapmesh login "+kubeHost)
	s.isRefused(s.ana, "get pods --cache-dir empty", "iapmesh login "+kubeHost) // with an empty cache, kubectl starts with API discovery
	return longest
}

// servesAService checks that a service can use kubectl with its key.
func (s *kubectlStory) servesAService() {
	s.t.Helper()
	route, key := s.cluster.Dir+"/route.yaml", s.cluster.Dir+"/ci.key"
	harness.ReplaceInFile(s.t, route, "allow:\n", "allow:\n  - {services: [ci]}\n")
	s.cluster.Does(`printf -- '---\n{kind: Service, name: ci}' >>route.yaml`)
	s.mesh.Run("apply", "-f", route, "--wait")
	s.mesh.Run("issue", "key", "--service", "ci", "--key-out", key, "--wait")
	s.prints(s.bob, "iapmesh kubeconfig "+s.mesh.In("eu-west").URL(kubeHost, "")+" --key-file "+key+" >ci.yaml\n"+
		"kubectl --kubeconfig ci.yaml auth whoami -o jsonpath={.status.userInfo.username}", "iapmesh:service/ci")
}

// isRecorded checks that the audit log has the command that ran in a terminal, and a recording of its
// output.
func (s *kubectlStory) isRecorded() {
	s.t.Helper()
	id := ""
	harness.Eventually(s.t, harness.DoneWithin, "the command is in the audit log", func() error {
		out, err := s.mesh.Try("query", "audit", "--route", "prod", "--limit", "0", "-o", "json")
		for line := range strings.Lines(out) {
			if strings.Contains(line, `"command":"sh -c \"test -t 1 `) {
				id = regexp.MustCompile(`"request_id":"(\w+)"`).FindStringSubmatch(line)[1]
				return nil
			}
		}
		return fmt.Errorf("not among %d bytes: %w", len(out), err)
	})

	harness.Says(&s.mesh.CommandLine, false, "in a terminal", "export", "recording", id)
	if cast := s.mesh.Run("export", "recording", id); !regexp.MustCompile(`132x43|"width": ?132`).MatchString(cast) {
		s.t.Errorf("the recording does not have the terminal size 132x43: %s", cast)
	}
	s.mesh.VerifiesAuditLog()
}
