package node

import (
	"context"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/internal/outbox"
	"github.com/iapmesh/iapmesh/node/login"
	"github.com/iapmesh/iapmesh/node/proxy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// serveConsole serves listen.console.
func (a *assembly) serveConsole(ctx context.Context) error {
	if a.config.Listen.Console == "" || a.signIns == nil {
		return nil
	}
	// Never those that the mesh obtains: every proxy has their keys.
	certificates, err := proxy.LoadCertificates(a.certificateFiles(), nil, a.logger)
	if err != nil {
		return err
	}
	leader := &leaderclient.Client{Dialer: a.dialer, Leader: a.engine.Leader, ControlNodes: a.controlNodes,
		Protocol: peer.ProtoConsole}
	a.closers = append(a.closers, leader.Close)
	box, err := a.consoleOutbox()
	if err != nil {
		return err
	}
	c := console.New(console.Config{
		NodeID: a.id.NodeID, NodeKey: a.id.NodeKey(), Views: a.source, Age: a.freshness.Age,
		SignIns: a.signIns, Login: login.NewDirect(a.member, a.logger, a.env.Now), Leader: leader,
		Aggregator: a.dialAggregator, AuditLog: a.auditLog, Refusals: a.refusals, Connections: a.connections,
		AdminSessions: iapmeshv1.NewAdminSessionServiceClient(rpc.Conn(a.link.CallConn)),
		ReportSignIn:  box.AdminSignIn,
		DialProxy:     a.dialNode,
		Certificate:   certificates.GetCertificate, Logger: a.quiet, Registerer: a.registry, Now: a.env.Now,
	})
	l, err := a.listenForUsers(ctx, "listen.console", a.config.Listen.Console)
	if err != nil {
		return err
	}
	a.served, a.hosts.Console = certificates, certificates
	a.base = append(a.base, part{"certificates of the console", certificates.Run})
	a.front = append(a.front, part{"console", func(ctx context.Context) error { return c.Run(ctx, l) }})
	return nil
}

// consoleOutbox returns the outbox of this node's proxy, or opens one if the node is not a proxy.
func (a *assembly) consoleOutbox() (*outbox.Outbox, error) {
	if a.users != nil {
		return a.users.outbox, nil
	}

	box, err := a.openOutbox()
	if err != nil {
		return nil, err
	}
	a.base = append(a.base, part{"outbox", box.Run})
	return box, nil
}

// serveConsoles lets the consoles of all control nodes call this one's services for administrators.
func (a *assembly) serveConsoles(admins *grpc.Server) error {
	if a.control == nil {
		return nil
	}
	l, err := a.port.Listen(peer.ProtoConsole, peer.ControlNode)
	if err != nil {
		return err
	}
	a.front = append(a.front, part{"calls of consoles", serveGRPC(admins, l)})
	return nil
}

// callerAdmin says which administrator calls: by their own certificate, or through the console of a control
// node.
func (a *assembly) callerAdmin(ctx context.Context) (control.Administrator, error) {
	who, err := peer.FromContext(ctx)
	switch {
	case err != nil:
		return control.Administrator{}, err
	case who.Admin != nil:
		return control.Administrator{Name: "admin/" + who.Admin.Name, Role: who.Admin.Role}, nil
	case who.AdminSession != "":
		return a.sessionAdmin(who.AdminSession)
	case who.Node == nil || !who.Node.HasRole(keyring.RoleControl):
		return control.Administrator{}, fault.New(fault.Denied, "%s is not an administrator", who.Name())
	}
	s, err := console.SessionOfCall(ctx, a.source.Load(), a.env.Now())
	if err != nil {
		return control.Administrator{}, err
	}
	return control.Administrator{Name: s.Subject, Role: s.Role, Email: s.Email, SessionID: s.ID}, nil
}
