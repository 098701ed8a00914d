package usercmd

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/kubeconfig"
	"github.com/iapmesh/iapmesh/cmd/internal/userclient"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/shell"
)

// execCredentialVersion is the API version of Kubernetes credential plugins:
// https://kubernetes.io/docs/reference/access-authn-authz/authentication/#client-go-credential-plugins.
const execCredentialVersion = "client.authentication.k8s.io/v1"

// kubeconfigText is the format string for a kubeconfig. Its arguments are the host, the server URL, the
// plugin command and the plugin's arguments, each encoded as JSON, which is valid YAML.
const kubeconfigText = `apiVersion: v1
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

// NewKubeconfigCommand returns the command "iapmesh kubeconfig".
func NewKubeconfigCommand(c *cli.Context) *cobra.Command {
	var keyFile string
	var all, merge bool
	cmd := &cobra.Command{
		Use: "kubeconfig [HOST]", Short: "Generate a kubeconfig for using kubectl and helm through the mesh",
		Long: `Print a kubeconfig for the Kubernetes cluster at HOST. kubectl, helm and other clients then
authenticate as the user signed in with "iapmesh login". HOST's route must set "kubernetes: {}".

The kubeconfig contains no secrets and does not expire: kubectl runs "iapmesh token" whenever it needs
a token. This command contacts the mesh only if you use --all.

Use --merge to update your existing kubeconfig ($KUBECONFIG or ~/.kube/config) instead of printing.
Your other entries and current context are preserved.

Use --key-file to authenticate as a service (see "iapmesh issue key --service").`,
		Example: `  iapmesh login prod.k8s.example.com
  iapmesh kubeconfig --all --merge
  kubectl --context prod.k8s.example.com get pods

  iapmesh kubeconfig prod.k8s.example.com > prod.yaml`,
		RunE: func(cmd *cobra.Command, args []string) error {
			switch {
			case all && (len(args) > 0 || keyFile != ""):
				return cli.Usagef("--all selects the signed-in user's clusters: omit HOST and --key-file")
			case !all && len(args) == 0:
				return cli.Usagef("HOST is missing: specify a cluster, or use --all")
			}

			hosts, err := clusterHosts(cmd.Context(), c, args)
			if err != nil {
				return err
			}
			files, err := kubeconfigs(c, hosts, keyFile)
			if err != nil {
				return err
			}

			if merge {
				return mergeKubeconfigs(c, hosts, files)
			}
			return printKubeconfigs(c, files)
		},
	}

	cmd.Flags().StringVar(&keyFile, "key-file", "", "`FILE` with a service key, read each time kubectl "+
		"needs a token")
	cmd.Flags().BoolVar(&all, "all", false, "include every cluster that you can currently access, "+
		"instead of HOST")
	cmd.Flags().BoolVar(&merge, "merge", false, "merge into your kubeconfig instead of printing")
	return cmd
}

// clusterHosts returns the host in args or, if args is empty, all clusters that the user can access. On
// success, it returns at least one host.
func clusterHosts(ctx context.Context, c *cli.Context, args []string) ([]string, error) {
	if len(args) > 0 {
		host, err := userclient.ParseHost(args[0])
		if err != nil {
			return nil, cli.Usage(err)
		}
		return []string{host}, nil
	}

	var hosts []string
	err := withLogin(ctx, c, "", func(client userclient.Client) (err error) {
		hosts, err = client.Clusters(ctx)
		return err
	})
	if err == nil && len(hosts) == 0 {
		return nil, fault.New(fault.NotFound, "you do not currently have access to any cluster: ask an "+
			"administrator")
	}
	return hosts, err
}

// kubeconfigs returns a kubeconfig for each host.
func kubeconfigs(c *cli.Context, hosts []string, keyFile string) ([][]byte, error) {
	program, flags := "iapmesh", []string{kubeconfig.PluginFlag}
	_, err := exec.LookPath(program)
	if err != nil {
		if program, err = os.Executable(); err != nil {
			return nil, fmt.Errorf("locate the iapmesh executable, which is not in PATH: %w", err)
		}
	}

	switch {
	case isStream(keyFile):
		return nil, cli.Usagef("--key-file: expected a file, because kubectl needs the key each time")
	case keyFile != "":
		if _, err = c.ReadKey(keyFile); err == nil {
			keyFile, err = filepath.Abs(keyFile)
		}
		if err != nil {
			return nil, err
		}
		flags = append(flags, "--key-file", keyFile)
	case fault.Is(userclient.CheckLogin(), fault.Unauthenticated):
		c.Note("Before you use the file, sign in: iapmesh login %s", shell.Operand(hosts[0]))
	}

	var files [][]byte
	for _, host := range hosts {
		files = append(files, fmt.Appendf(nil, kubeconfigText, asJSON(host), asJSON("https://"+host), asJSON(program),
			asJSON(append([]string{"token", host}, flags...))))
	}
	return files, nil
}

func printKubeconfigs(c *cli.Context, files [][]byte) (err error) {
	text := files[0]
	if len(files) > 1 {
		if text, err = kubeconfig.Merge(nil, files...); err != nil {
			return err
		}
	}
	_, err = c.Stdout.Write(text)
	return err
}

func mergeKubeconfigs(c *cli.Context, hosts []string, files [][]byte) error {
	own, err := kubeconfig.Find()
	if err != nil {
		return fmt.Errorf("find your kubeconfig: %w", err)
	}
	if err := own.Add(files...); err != nil {
		return fmt.Errorf("add to %s: %w", own.Path, err)
	}
	all := strings.Join(append([]string{own.Path}, own.Later...), string(os.PathListSeparator))
	_, err = fmt.Fprintf(c.Stdout, "%s has these mesh contexts:\n  %s\n", all, strings.Join(hosts, "\n  "))
	c.Note("To choose one: kubectl config use-context %s", shell.Operand(hosts[0]))
	return err
}

func asJSON[T string | []string](v T) []byte {
	text, _ := json.Marshal(v) // encoding strings cannot fail
	return text
}

func userExecCredential(ctx context.Context, c *cli.Context, host string) error {
	return withLogin(ctx, c, host, func(client userclient.Client) error {
		t, err := client.KubernetesToken(ctx, host)
		if err != nil {
			return err
		}
		return printExecCredential(c, t.Token, t.Expires)
	})
}

// printExecCredential prints a token in kubectl's ExecCredential format. kubectl runs the plugin again when
// the token expires.
func printExecCredential(c *cli.Context, token string, expires time.Time) error {
	_, err := fmt.Fprintf(c.Stdout, `{"apiVersion": %q, "kind": "ExecCredential", "status": {"token": %s, `+
		`"expirationTimestamp": %q}}`+"\n", execCredentialVersion, asJSON(token), phrase.Time(expires))
	return err
}
