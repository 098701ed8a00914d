package hostcmd

import (
	"context"
	"fmt"
	"os"
	"strings"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/kubesecret"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/keyring"
)

// The chart lists each key's service accounts in these environment variables, separated by spaces. It omits
// them if create.token is never.
const (
	joinAccountsVariable       = "IAPMESH_JOIN_ACCOUNTS"
	aggregatorAccountsVariable = "IAPMESH_AGGREGATOR_ACCOUNTS"
)

// podTokens specifies which service account tokens the two keys require. It is part of the handover.
type podTokens struct {
	JoinAccounts       []string `json:"join_accounts,omitempty"`
	AggregatorAccounts []string `json:"aggregator_accounts,omitempty"`
	NoToken            string   `json:"no_token,omitempty"` // why the keys require no token
	HoldsKeys          bool     `json:"holds_keys,omitempty"`

	issuer kubesecret.Issuer
}

// findTokens returns the token requirements for the keys. It fails if the chart asks for tokens that the mesh
// could not verify, because the keys would then be bearer credentials for control nodes.
func (k *kubernetesInit) findTokens(ctx context.Context) (podTokens, error) {
	t := podTokens{
		JoinAccounts:       strings.Fields(os.Getenv(joinAccountsVariable)),
		AggregatorAccounts: strings.Fields(os.Getenv(aggregatorAccountsVariable)),
	}
	if len(t.JoinAccounts) == 0 || len(t.AggregatorAccounts) == 0 {
		if k.requireToken {
			return t, cli.Usagef("--require-token needs %s and %s", joinAccountsVariable, aggregatorAccountsVariable)
		}
		return podTokens{NoToken: "create.token is never"}, nil
	}

	public, err := fetch.NewClient("", 0)
	if err != nil {
		return t, err
	}
	if t.issuer, err = k.secrets.Issuer(ctx, public); err != nil {
		return t, cli.Hint(fmt.Errorf("the keys cannot require a token: %w", err),
			"No mesh was created, because anyone who copied a key could join it as a control node. Make the "+
				"cluster's issuer reachable, and run helm upgrade. To accept keys without tokens, set "+
				"create.token: never.")
	}

	t.HoldsKeys = t.issuer.Keys != nil
	return t, nil
}

// rule returns the token rule for a key, or nil if accounts is empty.
func (t *podTokens) rule(cluster *kubesecret.Client, accounts []string) *keyring.TokenRule {
	if len(accounts) == 0 {
		return nil
	}
	var subjects []string
	for _, account := range accounts {
		subjects = append(subjects, cluster.Subject(account))
	}
	return &keyring.TokenRule{Issuer: t.issuer.URL, Keys: string(t.issuer.Keys),
		Claims: map[string][]string{"sub": subjects}}
}

// secret returns the data for a key's Secret. The chart reads every entry except the key itself.
func (t *podTokens) secret(key []byte, audience string, accounts []string) map[string][]byte {
	if len(accounts) == 0 {
		return map[string][]byte{"key": key, "no_token": []byte(t.NoToken)}
	}
	return map[string][]byte{"key": key, "audience": []byte(audience),
		"accounts": []byte(strings.Join(accounts, " "))}
}

// explain prints what someone who copies the keys could do with them.
func (t *podTokens) explain(c *cli.Context) {
	if len(t.JoinAccounts) == 0 {
		c.Note("Anyone who copies these keys can join the mesh. They do not require a token: %s", t.NoToken)
		return
	}
	c.Note("The keys admit only pods in this cluster that run as the service accounts %s.",
		strings.Join(t.JoinAccounts, ", "))
	if t.HoldsKeys {
		c.Note("They pin the cluster's public signing keys. When you rotate the signing keys, see \"Replace a " +
			"key\" in the chart's README.md.")
	}
}
