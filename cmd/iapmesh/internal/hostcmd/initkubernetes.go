package hostcmd

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"net"
	"os"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/kubesecret"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/bootstrap"
	"github.com/iapmesh/iapmesh/node/identity"
)

// The names of the two provisioning keys. The Helm chart uses them in its token audiences.
const joinKeyName, aggregatorKeyName = "bootstrap", "bootstrap-aggregator"

// kubernetesInit implements the Helm chart's init Job. The chart's pods do not start until meshSecret exists,
// and the Job writes that Secret last. The Job therefore has exclusive use of the first node's disk while it
// creates the mesh.
type kubernetesInit struct {
	flags        nodeFlags
	trustDomain  string
	accountDir   string
	controlNodes []string
	keyTTL       time.Duration
	leaveAfter   cli.Lifetime
	requireToken bool

	meshSecret, profileSecret, joinSecret, aggregatorSecret string

	config  node.Config
	secrets *kubesecret.Client
}

// handover holds the contents of the Secrets. It stays on disk until they are stored, so that a retry can
// resume.
type handover struct {
	Profile       []byte `json:"profile"`
	JoinKey       []byte `json:"join_key"`
	AggregatorKey []byte `json:"aggregator_key"`
	podTokens
}

// NewInitKubernetesCommand returns the command "iapmesh init-kubernetes".
func NewInitKubernetesCommand(c *cli.Context) *cobra.Command {
	var k kubernetesInit
	cmd := &cobra.Command{
		Use: "init-kubernetes --trust-domain DOMAIN --mesh-secret NAME --profile-secret NAME --join-secret NAME " +
			"--aggregator-secret NAME",
		Short: "Create a mesh and store its keys in Kubernetes Secrets", Hidden: true,
		Long: `Create a mesh on the first node's volume. The Helm chart's Job runs this command. It is safe to
rerun: no mesh is created if the volume already holds a node, if any of the Secrets exists, or if any
address in --control-nodes or join.addresses accepts a connection.

The keys require a token from one of the service accounts in IAPMESH_JOIN_ACCOUNTS or
IAPMESH_AGGREGATOR_ACCOUNTS, and the command fails if the mesh could not verify this cluster's tokens.
Without these variables, the keys require no token.`,
		Example: `  iapmesh init-kubernetes --config node.yaml --trust-domain mesh.example.com \
    --mesh-secret mesh-created --profile-secret mesh-admin --join-secret iapmesh-join \
    --aggregator-secret mesh-aggregator-join`,
		RunE: func(cmd *cobra.Command, _ []string) error { return k.run(cmd.Context(), c) },
	}

	k.flags.register(cmd)
	f := cmd.Flags()
	f.StringVar(&k.trustDomain, "trust-domain", "",
		"SPIFFE trust `DOMAIN`, such as mesh.example.com")
	f.StringVar(&k.accountDir, "service-account-dir", kubesecret.AccountDir,
		"service account `DIR` containing ca.crt, namespace and token")
	f.StringSliceVar(&k.controlNodes, "control-nodes", nil,
		"`HOST:PORT` of each control node, to store in the profile")
	cli.DurationVar(f, &k.keyTTL, "key-ttl", keyring.DefaultKeyTTL,
		"lifetime of the two provisioning keys")
	f.Var(cli.Silence{Lifetime: &k.leaveAfter}, "leave-after", "same as in \"issue key\"; applies to the key "+
		"for control nodes and proxies")
	f.BoolVar(&k.requireToken, "require-token", false, "fail if no service accounts are listed")
	f.StringVar(&k.meshSecret, "mesh-secret", "", "`NAME` of the Secret that marks the mesh as created")
	f.StringVar(&k.profileSecret, "profile-secret", "",
		"`NAME` of the Secret for the administrator profile")
	f.StringVar(&k.joinSecret, "join-secret", "",
		"`NAME` of the Secret for the control node and proxy key")
	f.StringVar(&k.aggregatorSecret, "aggregator-secret", "",
		"`NAME` of the Secret for the aggregator key")
	return cmd
}

func (k *kubernetesInit) run(ctx context.Context, c *cli.Context) (err error) {
	if k.config, err = k.flags.config(c); err != nil {
		return err
	}

	host, port := os.Getenv("KUBERNETES_SERVICE_HOST"), os.Getenv("KUBERNETES_SERVICE_PORT")
	if host == "" || port == "" {
		return cli.Usagef("KUBERNETES_SERVICE_HOST or KUBERNETES_SERVICE_PORT is not set: run this command in a pod")
	}
	if k.secrets, err = kubesecret.New(net.JoinHostPort(host, port), k.accountDir); err != nil {
		return err
	}

	mesh, err := k.secrets.Get(ctx, k.meshSecret)
	if err == nil {
		return k.report(c, string(mesh["mesh"]), string(mesh["trust_domain"]))
	}
	if !fault.Is(err, fault.NotFound) {
		return err
	}

	id, err := identity.Read(ctx, k.config.SealedDirectory())
	if fault.Is(err, fault.NotFound) || err == nil && !id.Enrolled() {
		if err := k.create(ctx, c); err != nil {
			return err
		}
		id, err = identity.Read(ctx, k.config.SealedDirectory())
	}
	if err != nil {
		return err
	}

	if id.TrustDomain == k.trustDomain {
		if err := k.store(ctx, c, id.MeshID); err != nil {
			return err
		}
	}
	return k.report(c, id.MeshID, id.TrustDomain)
}

// report prints the existing mesh. It fails if the mesh's trust domain differs from the requested one.
func (k *kubernetesInit) report(c *cli.Context, mesh, trustDomain string) error {
	if trustDomain != k.trustDomain {
		return fault.New(fault.Conflict, "mesh %s already exists with trust domain %q, which cannot be "+
			"changed to %q",
			mesh, trustDomain, k.trustDomain)
	}
	return c.Print(struct {
		Mesh        string `json:"mesh"`
		TrustDomain string `json:"trust_domain"`
	}{mesh, trustDomain}, func(t *cli.Table) { t.Line("Mesh %s (%s) exists.", mesh, trustDomain) })
}

func (k *kubernetesInit) handoverFile() string { return k.config.DataDir + ".handover" }

// checkNoMesh fails if there is any sign of an existing mesh, which would mean that the disk is empty only
// because its data was lost.
func (k *kubernetesInit) checkNoMesh(ctx context.Context) error {
	const advice = "No mesh was created. If you renamed the Helm release, change the name back. If you " +
		"already have a mesh, omit create.trustDomain so that the pods join it."
	for _, name := range []string{k.profileSecret, k.joinSecret, k.aggregatorSecret} {
		if _, err := k.secrets.Get(ctx, name); err == nil {
			return cli.Hint(fault.New(fault.Conflict, "the Secret %s already exists", name),
				advice+" If not, save a copy of the Secret, which a restore may need, and then remove the Secret.")
		} else if !fault.Is(err, fault.NotFound) {
			return err
		}
	}

	dialer := net.Dialer{Timeout: 2 * time.Second}
	for _, address := range slices.Concat(k.controlNodes, k.config.Join.Addresses) {
		if conn, err := dialer.DialContext(ctx, "tcp", address); err == nil {
			conn.Close()
			return cli.Hint(fault.New(fault.Conflict, "a node is already running at %s", address), advice)
		}
	}
	return ctx.Err()
}

// create creates the mesh on disk, and writes the handover file next to the data directory.
func (k *kubernetesInit) create(ctx context.Context, c *cli.Context) error {
	if err := k.checkNoMesh(ctx); err != nil {
		return err
	}
	tokens, err := k.findTokens(ctx)
	if err != nil {
		return err
	}

	// Write an empty file first. If it stays empty, the next attempt knows that the keys were lost.
	if err := atomicfile.Write(k.handoverFile(), nil, 0o600); err != nil {
		return err
	}

	grants := append(k.config.KeyringRoles(), keyring.RoleProxy)
	slices.Sort(grants)
	regions, unlimited := []string{k.config.Region}, new(uint32)
	created, err := bootstrap.Init(ctx, bootstrap.InitConfig{
		Config: k.config, TrustDomain: k.trustDomain, Admin: "admin", Logger: errorLogger(c, k.config),
		Keys: []keyring.KeyRequest{
			{Name: joinKeyName, Grants: slices.Compact(grants), Regions: regions, TTL: k.keyTTL,
				MaxUses: unlimited, LeaveAfter: time.Duration(k.leaveAfter),
				Token: tokens.rule(k.secrets, tokens.JoinAccounts)},
			{Name: aggregatorKeyName, Grants: []keyring.Role{keyring.RoleAggregator}, Regions: regions,
				TTL: k.keyTTL, MaxUses: unlimited, Token: tokens.rule(k.secrets, tokens.AggregatorAccounts)},
		},
	})
	if err != nil {
		return err
	}

	if len(k.controlNodes) > 0 {
		created.Profile.ControlNodes = k.controlNodes
	}
	h := handover{JoinKey: []byte(created.Secrets[0].String()), AggregatorKey: []byte(created.Secrets[1].String()),
		podTokens: tokens}
	if h.Profile, err = created.Profile.Encode(); err != nil {
		return err
	}
	return atomicfile.WriteJSON(k.handoverFile(), h)
}

// store moves the contents of the handover file, if it exists, into the Secrets. It then creates the Secret
// that marks the mesh as created.
func (k *kubernetesInit) store(ctx context.Context, c *cli.Context, mesh string) error {
	data, err := os.ReadFile(k.handoverFile())
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fault.New(fault.Internal, "read the keys of the new mesh: %w", err)
	}
	if err == nil {
		var h handover
		if json.Unmarshal(data, &h) != nil {
			return cli.Hint(fault.New(fault.Internal, "mesh %s was created, but its keys were not saved", mesh),
				"Uninstall the release, and reinstall it with a new volume for %s.", k.config.Name)
		}

		if err := errors.Join(
			k.secrets.Create(ctx, k.profileSecret, map[string][]byte{"admin.json": h.Profile}),
			k.secrets.Create(ctx, k.joinSecret,
				h.secret(h.JoinKey, keyring.JoinAudience(joinKeyName, k.trustDomain), h.JoinAccounts)),
			k.secrets.Create(ctx, k.aggregatorSecret,
				h.secret(h.AggregatorKey, keyring.JoinAudience(aggregatorKeyName, k.trustDomain), h.AggregatorAccounts)),
		); err != nil {
			return err
		}

		if err := os.Remove(k.handoverFile()); err != nil {
			return fault.New(fault.Internal, "delete the keys from the disk: %w", err)
		}
		c.Note("Created a mesh. Its keys are in the Secrets %s, %s and %s.", k.profileSecret, k.joinSecret,
			k.aggregatorSecret)
		h.explain(c)
	}

	return k.secrets.Create(ctx, k.meshSecret,
		map[string][]byte{"mesh": []byte(mesh), "trust_domain": []byte(k.trustDomain)})
}
