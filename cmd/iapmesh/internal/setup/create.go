package setup

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/diag/wording"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/bootstrap"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// stageDir is the subdirectory of the data directory in which the mesh is created. No node ever serves from
	// it, so it is always safe to delete.
	stageDir         = ".setup"
	configureTimeout = time.Minute
)

// Created describes the new mesh.
type Created struct {
	Mesh, Node string
	Owner      string // the user who must run the node; empty for the current user
	Example    string // the new path of the package's sample node.yaml, if any
}

// Prepare checks that Create's paths and port are free, so that the user does not answer questions in vain.
// It also removes the leftovers of an interrupted Create.
func Prepare(ctx context.Context, p *Plan) error {
	if err := p.undoInterrupted(); err != nil {
		return err
	}
	if err := p.checkPlace(); err != nil {
		return err
	}
	if err := tryPort(ctx, p.ListenMesh); err != nil {
		return fault.New(fault.Invalid, "--listen-mesh: %w", err)
	}
	return nil
}

func (p *Plan) undoInterrupted() error {
	if _, err := os.Lstat(p.journalFile()); err != nil {
		return nil
	}
	unlock, err := atomicfile.Lock(os.Open(p.ConfigDir))
	if err != nil {
		return err
	}
	return errors.Join(undo(p.journalFile()), unlock())
}

// Create creates the mesh for a complete plan: the data directory, node.yaml, mesh.yaml, a stored or
// copied certificate, and the administrator's profile. It creates either all of them or none.
func Create(ctx context.Context, p *Plan, logger *slog.Logger) (_ *Created, err error) {
	if err := errors.Join(makeConfigDir(p.ConfigDir), os.MkdirAll(p.DataDir, 0o700)); err != nil {
		return nil, fault.Wrap(fault.Invalid, err)
	}

	dirs := []string{p.ConfigDir}
	if !sameFile(p.ConfigDir, p.DataDir) {
		dirs = append(dirs, p.DataDir)
	}
	for _, dir := range dirs {
		unlock, err := atomicfile.Lock(os.Open(dir))
		if err != nil {
			return nil, err
		}
		defer unlock() //nolint:errcheck // the lock ends with the process
	}

	owner := ownerOf(p.DataDir)
	if err := p.checkPlace(); err != nil {
		return nil, err
	}
	files, err := p.configFiles(owner)
	if err != nil {
		return nil, err
	}

	stage := filepath.Join(p.DataDir, stageDir)
	if err := os.RemoveAll(stage); err != nil {
		return nil, fault.Wrap(fault.Invalid, err)
	}
	defer func() { err = errors.Join(err, os.RemoveAll(stage)) }()
	created, err := p.makeMesh(ctx, stage, logger)
	if err != nil {
		return nil, err
	}

	admin, err := created.Profile.Encode()
	if err != nil {
		return nil, err
	}
	files = append([]file{{path: p.Profile, content: admin}}, files...)

	example, err := p.install(ctx, files, owner)
	if err != nil {
		return nil, fmt.Errorf("write the files: %w", err)
	}
	return &Created{Mesh: created.MeshID, Node: created.NodeID, Owner: owner.name, Example: example}, nil
}

// makeMesh creates the mesh in dir, and runs its node until the secrets and the configuration are
// stored. The node consumes the first provisioning key, which is never handed out. Nodes that join later get
// their own keys.
func (p *Plan) makeMesh(ctx context.Context, dir string, logger *slog.Logger) (*bootstrap.Created, error) {
	c, err := p.nodeConfig()
	if err != nil {
		return nil, err
	}

	c.DataDir, c.Seal = dir, []string{"file://seal.key"} // relative, because the directory moves
	// Use a temporary port, because the node serves no users yet and another proxy may still hold the real
	// port.
	c.Listen.Proxy, c.Listen.Ops, c.TLS.Certificates, c.StopDelay = "127.0.0.1:0", "", nil, 0
	c.Listen.Console = ""

	created, err := bootstrap.Init(ctx, bootstrap.InitConfig{
		Config: c, TrustDomain: p.trustDomain(), Admin: "admin", Logger: logger,
		Keys: []keyring.KeyRequest{{Name: "setup", Grants: c.KeyringRoles()}}, FirstNodeUsesKey: true,
	})
	if err != nil {
		return nil, fmt.Errorf("create the mesh: %w", err)
	}

	n, err := node.New(ctx, c, logger)
	if err != nil {
		return nil, fmt.Errorf("start the node: %w", err)
	}
	running, stop := context.WithTimeout(ctx, configureTimeout)
	defer stop()
	ended := make(chan error, 1)
	go func() {
		defer stop()
		ended <- n.Run(running)
	}()

	err = p.configure(running, created.Profile)
	stop()
	if err := <-ended; err != nil {
		return nil, fmt.Errorf("run the node: %w", err)
	}
	return created, err
}

func (p *Plan) configure(ctx context.Context, admin profile.Profile) error {
	docs, err := p.documents()
	if err != nil {
		return err
	}
	client, err := admin.Dial()
	if err != nil {
		return err
	}
	defer client.Close()
	client.Patience = configureTimeout

	if _, err := profile.Unary(ctx, client, iapmeshv1.ConfigServiceClient.SetSecret,
		&iapmeshv1.SetSecretRequest{Name: p.secretName(), Value: []byte(p.ClientSecret)}); err != nil {
		return fmt.Errorf("set the client secret: %w", err)
	}

	if p.StoreCertificate {
		if err := p.storeCertificate(ctx, client); err != nil {
			return err
		}
	}

	request := &iapmeshv1.ApplyRequest{Reason: wording.Setup, Via: confighistory.ViaSetup}
	for _, d := range docs {
		request.Resources = append(request.Resources,
			&iapmeshv1.Resource{Kind: d.Ref().Kind, Name: d.Ref().Name, Spec: d.JSON, Source: d.Source})
	}
	// Ignore the warnings, because Interview has already shown them.
	if _, err := profile.Unary(ctx, client, iapmeshv1.ConfigServiceClient.Apply, request); err != nil {
		return fmt.Errorf("apply mesh.yaml: %w", err)
	}
	return nil
}
