package compat

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// RPC describes a renamed or removed method of release 0.1. Names have the form SERVICE/METHOD, in package
// iapmesh.v1.
type RPC struct {
	Old     string
	New     string // the wire-compatible successor
	Instead string // the method to call instead, which uses different messages
}

// RPCs returns the renamed and removed methods.
func RPCs() []RPC {
	return []RPC{
		{Old: "AdminService/WhoAmI", Instead: "AdminService/ListAdmins"},
		{Old: "ClusterService/GetReceipt", Instead: "ClusterService/WatchRollout"},
		{Old: "ClusterService/ListReceipts", Instead: "AuditService/Query"},
		{Old: "ClusterService/WatchReceipt", Instead: "ClusterService/WatchRollout"},
		{Old: "ControlService/TransferLead", New: "ControlService/TransferLeadership"},
		{Old: "CustodyService/GetGossipRing", Instead: "InternalKeyService/GetGossipRing"},
		{Old: "CustodyService/ListAudiences", New: "InternalKeyService/ListRecipientGroups"},
		{Old: "CustodyService/ListAuthorities", Instead: "InternalKeyService/ListAuthorities"},
		{Old: "CustodyService/RotateAudience", Instead: "InternalKeyService/RotateRecipientGroup"},
		{Old: "CustodyService/RotateAuthority", Instead: "InternalKeyService/RotateAuthority"},
		{Old: "CustodyService/RotateGossipKey", Instead: "InternalKeyService/RotateGossipKey"},
		{Old: "EnrollService/RevokeByHolder", Instead: "KeyService/RevokeKey"},
		{Old: "EnrollService/Standing", New: "EnrollService/MembershipStatus"},
		{Old: "MeshService/Rebind", Instead: "NodeService/RebindNode"},
		{Old: "MeshService/RelayRevokeByHolder", Instead: "KeyService/RevokeKey"},
		{Old: "NodeService/AllowRebind", Instead: "NodeService/RebindNode"},
		{Old: "RestorationService/Introduce", New: "RestorationService/AnnounceRestore"},
		{Old: "RestorationService/Remember", New: "RestorationService/ReportDenials"},
	}
}

const (
	protoPackage = "iapmesh.v1."
	oldService   = protoPackage + "CustodyService" // the only renamed service
	newService   = protoPackage + "InternalKeyService"
)

// Server registers services together with the old names of their methods.
type Server struct{ *grpc.Server }

// RegisterService implements grpc.ServiceRegistrar.
func (s Server) RegisterService(desc *grpc.ServiceDesc, impl any) {
	same := *desc
	same.Methods = slices.Concat(desc.Methods, oldMethods(desc.ServiceName, desc))
	s.Server.RegisterService(&same, impl)
	if desc.ServiceName == newService {
		s.Server.RegisterService(&grpc.ServiceDesc{ServiceName: oldService, HandlerType: desc.HandlerType,
			Methods: oldMethods(oldService, desc)}, impl)
	}
}

// GetServiceInfo returns the registered services, except for the old service name, which gRPC reflection
// cannot describe.
func (s Server) GetServiceInfo() map[string]grpc.ServiceInfo {
	info := s.Server.GetServiceInfo() // returns a copy
	delete(info, oldService)
	return info
}

// oldMethods returns descriptors for a service's release 0.1 methods that have since been renamed or
// removed. A renamed method uses its successor's handler, taken from the current service descriptor (the
// today parameter). A generated handler passes its own method name to the interceptors, so they authorize,
// audit and rate limit a call to the old name as a call to the successor.
func oldMethods(service string, today *grpc.ServiceDesc) (methods []grpc.MethodDesc) {
	for _, r := range RPCs() {
		name, ok := strings.CutPrefix(protoPackage+r.Old, service+"/")
		if !ok {
			continue
		}
		method := grpc.MethodDesc{MethodName: name, Handler: r.refuse}
		for _, m := range today.Methods {
			if today.ServiceName+"/"+m.MethodName == protoPackage+r.New {
				method.Handler = m.Handler
			}
		}
		methods = append(methods, method)
	}
	return methods
}

func (r RPC) refuse(any, context.Context, func(any) error, grpc.UnaryServerInterceptor) (any, error) {
	return nil, status.Errorf(codes.Unimplemented, "%s was removed: upgrade your client, and call %s",
		protoPackage+r.Old, protoPackage+cmp.Or(r.Instead, r.New))
}
