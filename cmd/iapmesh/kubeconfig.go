package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/userclient"
)

// execCredentialVersion is the API of credential plugins:
// https://kubernetes.io/docs/reference/access-authn-authz/authentication/#client-go-credential-plugins.
const execCredentialVersion = "client.authentication.k8s.io/v1"

// kubeconfig has JSON, which is YAML too, for the host, the server, the program and its arguments.
const kubeconfig = `apiVersion: v1
kind: Config
current-context: %[1]s
contexts:
  - name: %[1]s
    context: {cluster: %[1]s, user: %[1]s}
clusters:
  - name: %[1]s
    cluster: {server: %[2]s}
users:
  - name: %[1]s
    user:
      exec:
        apiVersion: ` + execCredentialVersion + `
        command: %[3]s
        args: %[4]s
        interactiveMode: Never
`

func newKubeconfigCommand(c *cli) *cobra.Command {
	var keyFile string
	cmd := &cobra.Command{
		Use: "kubeconfig HOST", Short: "Print a kubeconfig, to use kubectl and helm through the mesh",
		Long: `Print a kubeconfig for the Kubernetes cluster at HOST. With it, kubectl, helm and other programs act as the
user who has signed in with "iapmesh login". The route of HOST must have "kubernetes: {}".

The file has no secret and does not expire: kubectl runs "iapmesh token" whenever it needs a token. This
command does not contact the mesh.

With --key-file, they act as the service whose key this is ("iapmesh key issue --service").`,
		Example: `  iapmesh login prod.k8s.example.com
  iapmesh kubeconfig prod.k8s.example.com > prod.yaml
  kubectl --kubeconfig prod.yaml get pods`,
		RunE: func(_ *cobra.Command, args []string) error {
			host, err := userclient.ParseHost(args[0])
			if err != nil {
				return usageError{err}
			}
			return c.printKubeconfig(host, keyFile)
		},
	}
	cmd.Flags().StringVar(&keyFile, "key-file", "", "`FILE` with the key of a service; kubectl reads it each time")
	return cmd
}

func (c *cli) printKubeconfig(host, keyFile string) error {
	program, args := "iapmesh", []string{"token", host, "--exec-credential"}
	_, err := exec.LookPath(program)
	if err != nil {
		if program, err = os.Executable(); err != nil {
			return fmt.Errorf("find this program, which is not in PATH: %w", err)
		}
	}
	switch {
	case keyFile == "-":
		return usagef("--key-file: want a file, because kubectl needs the key each time")
	case keyFile != "":
		if _, err = c.readKey(keyFile); err == nil {
			keyFile, err = filepath.Abs(keyFile)
		}
		if err != nil {
			return err
		}
		args = append(args, "--key-file", keyFile)
	case fault.Is(userclient.Application{}.HasCredential(), fault.Unauthenticated):
		c.note("Before you use the file, sign in: iapmesh login %s", host)
	}
	_, err = fmt.Fprintf(c.stdout, kubeconfig, asJSON(host), asJSON("https://"+host), asJSON(program), asJSON(args))
	return err
}

func asJSON[T string | []string](v T) []byte {
	text, _ := json.Marshal(v) // strings always encode
	return text
}

func (c *cli) userExecCredential(ctx context.Context, host string) error {
	t, err := userclient.Client{Timeout: c.timeout}.KubernetesToken(ctx, host)
	if fault.Is(err, fault.Unauthenticated) {
		return hint(err, "Sign in: iapmesh login %s", host)
	}
	if err != nil {
		return err
	}
	return c.printExecCredential(t.Token, t.Expires)
}

// printExecCredential gives kubectl a token. It asks again when that one expires.
func (c *cli) printExecCredential(token string, expires time.Time) error {
	_, err := fmt.Fprintf(c.stdout, `{"apiVersion": %q, "kind": "ExecCredential", "status": {"token": %s, `+
		`"expirationTimestamp": %q}}`+"\n", execCredentialVersion, asJSON(token), expires.UTC().Format(time.RFC3339))
	return err
}
