package usercmd

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/internal/userclient"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/resource"
)

// sshConfig is the format string for an ssh_config entry. Its arguments are the host, the port, the proxy
// command, the host key and the known hosts file. The key needs a separate file, because OpenSSH cannot read
// it from the configuration, and only 8.5 and later can get it from a command.
const sshConfig = `
Host %s
  Port %s
  ProxyCommand %s
  # The mesh's host key: %s
  UserKnownHostsFile %s
  StrictHostKeyChecking yes
  UpdateHostKeys no
`

// NewSSHConfigCommand returns the command "iapmesh ssh-config".
func NewSSHConfigCommand(c *cli.Context) *cobra.Command {
	var service serviceFlags
	cmd := &cobra.Command{
		Use: "ssh-config HOST...", Short: "Generate ~/.ssh/config entries for using ssh through the mesh",
		Long: `Print ~/.ssh/config entries that let ssh, scp, rsync and git use the mesh as a bastion, as the
user signed in with "iapmesh login". Each HOST's route must have ssh:// upstreams. Use HOST:PORT for a
port other than 22, or a wildcard such as *.ssh.example.com for a fleet.

The command fetches the mesh's host key over HTTPS and saves it to a known hosts file, so ssh never
asks you to trust an unknown key. The entries contain no secrets and do not expire.

Use --key-file to connect as a service (see "iapmesh issue key --service"), also to a fleet. Use
--token-file for a token from the service's platform.`,
		Example: `  iapmesh login build.ssh.example.com
  iapmesh ssh-config build.ssh.example.com >> ~/.ssh/config
  ssh deploy@build.ssh.example.com

  iapmesh ssh-config '*.ssh.example.com' git.example.com:2222 >> ~/.ssh/config
  iapmesh ssh-config '*.ssh.example.com' --key-file backup.key > backup.ssh_config`,
		RunE: func(cmd *cobra.Command, args []string) error {
			flag, file, err := service.chosen(cmd)
			switch {
			case err != nil:
			case isStream(file):
				err = cli.Usagef("%s: expected a regular file, because ssh needs it for each connection", flag)
			case service.keyFile != "":
				_, err = c.ReadKey(file)
			}
			if err != nil {
				return err
			}

			command, err := proxyCommand(flag, file)
			if err != nil {
				return err
			}

			var all strings.Builder // buffered, so that no partial output ends up in the user's file
			for _, arg := range args {
				// A user's login names the sign-in host, which has the host key even without wildcard DNS.
				if err := userclient.CheckLogin(); err != nil && flag == "" && strings.Contains(arg, "*") {
					return signInFirst(err)
				}

				lines, err := sshConfigOf(cmd.Context(), c, arg, command)
				if err != nil && flag == "" {
					return signInFirst(err)
				} else if err != nil {
					return err
				}
				all.WriteString(lines)
			}
			_, err = fmt.Fprint(c.Stdout, all.String())
			return err
		},
	}

	service.register(cmd)
	return cmd
}

var sshHostRule = lazy.MustCompile(`^([a-z0-9*][a-z0-9*.-]*)(?::([1-9][0-9]{0,4}))?$`)

func sshConfigOf(ctx context.Context, c *cli.Context, arg, command string) (string, error) {
	parts := sshHostRule.FindStringSubmatch(strings.ToLower(arg))
	if parts == nil || !strings.Contains(parts[1], ".") {
		return "", cli.Usagef("%.100q: expected a server's host name, such as build.ssh.example.com", arg)
	}

	to, client := userclient.Application{Host: parts[1], Port: parts[2]}, userclient.Client{Timeout: c.Timeout}
	to.Port = cmp.Or(to.Port, "22")
	if !strings.Contains(to.Host, "*") {
		if scheme, err := client.Gateway(ctx, to); fault.Is(err, fault.NotFound) {
			return "", cli.Hint(err, "Check the host name and the port. To list your servers, run: iapmesh get applications")
		} else if err != nil {
			return "", err
		} else if scheme != resource.SchemeSSH {
			return "", cli.Hint(fault.New(fault.Invalid, "the route for %s has no ssh:// upstreams", to),
				"For SSH over tcp://, this line is enough: ProxyCommand %s", command)
		}
	}

	key, file, err := client.KnownHosts(ctx, to.Host)
	if err == nil {
		file, err = quoteForSSH(file)
	}
	return fmt.Sprintf(sshConfig, to.Host, to.Port, command, key, file), err
}

// proxyCommand returns the command that ssh runs. For a service, flag and file name its credential.
func proxyCommand(flag, file string) (string, error) {
	program := "iapmesh"
	_, err := exec.LookPath(program)
	if err != nil {
		if program, err = os.Executable(); err != nil {
			return "", fmt.Errorf("locate the iapmesh executable, which is not in PATH: %w", err)
		}
		program, err = quoteForSSH(program)
	}
	command := program + " connect %h:%p"
	if flag != "" && err == nil {
		file, err = quoteForSSH(file)
		command += " " + flag + " " + file
	}
	return command, err
}

// quoteForSSH quotes a path so that ssh, a shell and Windows all interpret it the same way.
func quoteForSSH(path string) (string, error) {
	path, err := filepath.Abs(path)
	if path = filepath.ToSlash(path); err == nil && (strings.ContainsAny(path, "\"$`\\%\n") || path != escape.Line(path)) {
		err = fault.New(fault.Invalid, "%q: this path cannot be used in an ssh configuration: use one without "+
			"\" $ ` \\ %%",
			path)
	}
	return `"` + path + `"`, err
}
