package nodetest

import (
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// TryTransferLeadership transfers leadership to a node, by id or name; to any that votes if that is empty.
func (m *Mesh) TryTransferLeadership(to string) (resp *iapmeshv1.TransferLeadershipResponse, err error) {
	return try(m, iapmeshv1.ControlServiceClient.TransferLeadership,
		&iapmeshv1.TransferLeadershipRequest{To: to})
}
