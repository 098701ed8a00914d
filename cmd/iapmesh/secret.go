package main

import (
	"bytes"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/usertext"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const maxSecret = 64 << 10

func newSecretCommand(c *cli) *cobra.Command {
	return group("secret", "Secrets that the configuration refers to by name", newSecretSetCommand(c),
		newSecretDeleteCommand(c))
}

func newSecretSetCommand(c *cli) *cobra.Command {
	var file string
	var binary bool
	cmd := c.changes(&cobra.Command{
		Use: "set NAME --file FILE", Short: "Set a secret that the configuration refers to by name",
		Long: `Set a secret that the configuration refers to by name, such as the client secret of an identity provider. The
value comes from a file or from standard input. Nobody can read it back.

Text is stored as UTF-8, without a byte order mark and without white space around it. Anything else, and any
file with --binary, is stored byte for byte.`,
		Example: "  iapmesh secret set okta-client --file okta-client.txt\n  vault kv get -field=secret okta | " +
			"iapmesh secret set okta-client --file -",
		RunE: func(cmd *cobra.Command, args []string) error {
			value, err := c.readBytes(file, maxSecret)
			if err != nil {
				return err
			}
			if !binary {
				if value, err = c.secretValue(file, value); err != nil {
					return err
				}
			}
			if len(value) == 0 {
				return usagef("--file %s: is empty", file)
			}
			return change(cmd.Context(), c, iapmeshv1.ConfigServiceClient.SetSecret,
				&iapmeshv1.SetSecretRequest{Name: args[0], Value: value},
				func(t *table, _ *iapmeshv1.SetSecretResponse) { t.line("set secret %s", args[0]) })
		},
	}, nil)
	cmd.Flags().StringVar(&file, "file", "", "`FILE` that holds the secret; - for standard input")
	cmd.Flags().BoolVar(&binary, "binary", false, "store the bytes of the file as they are")
	return cmd
}

// secretValue is what a file means as a secret.
func (c *cli) secretValue(file string, data []byte) ([]byte, error) {
	if text, ok := usertext.Secret(data); ok {
		return bytes.TrimSpace(text), nil
	}
	if _, err := usertext.Decode(data); err != nil {
		return nil, hint(fault.New(fault.Invalid, "%s: %w", file, err), "If it is not text, add --binary.")
	}
	c.note("warning: %s is not text in UTF-8 or UTF-16: it is stored byte for byte", file)
	return data, nil
}

func newSecretDeleteCommand(c *cli) *cobra.Command {
	return c.changes(&cobra.Command{
		Use: "delete NAME", Short: "Delete a secret that the configuration does not refer to",
		Long:    `Delete a secret. The mesh refuses this while a resource of the configuration refers to it.`,
		Example: "  iapmesh secret delete okta-client",
		RunE: func(cmd *cobra.Command, args []string) error {
			return change(cmd.Context(), c, iapmeshv1.ConfigServiceClient.DeleteSecret,
				&iapmeshv1.DeleteSecretRequest{Name: args[0]},
				func(t *table, _ *iapmeshv1.DeleteSecretResponse) { t.line("deleted secret %s", args[0]) })
		},
	}, nil)
}

func secretsListing(l *listing, resp *iapmeshv1.ListRecipientGroupsResponse) {
	type secret struct {
		Name string `json:"name"`
	}
	all := []secret{}
	l.columns = []string{"NAME"}
	for _, g := range resp.RecipientGroups {
		for _, stored := range g.Secrets {
			if name, ok := strings.CutPrefix(stored, keyring.UserSecret("")); ok && g.Name == keyring.GroupProxies {
				all = append(all, secret{name})
				l.add(secret{name}, []string{name}, name)
			}
		}
	}
	l.answer = map[string][]secret{"secrets": all}
}
