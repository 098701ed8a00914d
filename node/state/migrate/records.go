package migrate

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// rebindField is the protobuf field number in which release 0.1 stored a node's pending rebind. The field
// held the node's new provisioning key until the node accepted the move. Later releases do not ask the node.
const rebindField = 18

func (c *conversion) nodes() error {
	for _, e := range c.list(state.PrefixNode) {
		rebindTo, rest := cutField(e.Value, rebindField)
		var p iapmeshv1.Node
		if err := decode(store.Entry{Key: e.Key, Value: rest}, &p); err != nil {
			return err
		}

		reason := c.reason(p.Reason)
		if rebindTo == "" && reason == p.Reason {
			continue
		}

		p.Reason = reason
		if n, to := c.before.Nodes[p.Id], c.before.Keys[rebindTo]; n != nil && to != nil {
			bound, err := keyring.RebindNode(*n, *to, c.before.CountActive(to.ID, n.ID))
			if err != nil {
				c.note("node %s is not moved to key %s: %v", n.Name, to.ID, err)
			}
			p.BoundKey = bound.BoundKey
		}

		if err := c.putMessage(e.Key, &p); err != nil {
			return err
		}
	}
	return nil
}

// cutField removes a string field from an encoded protobuf message, and returns its value and the remaining
// message. Unparsable data is left in rest.
func cutField(message []byte, field protowire.Number) (text string, rest []byte) {
	for len(message) > 0 {
		number, kind, n := protowire.ConsumeField(message)
		if n < 0 {
			break
		}
		if number == field && kind == protowire.BytesType {
			_, _, tag := protowire.ConsumeTag(message)
			text, _ = protowire.ConsumeString(message[tag:])
		} else {
			rest = append(rest, message[:n]...)
		}
		message = message[n:]
	}
	return text, append(rest, message...)
}

func (c *conversion) keys() {
	for _, k := range c.before.Keys {
		if next := *k; c.reason(k.Reason) != k.Reason {
			next.Reason = c.reason(k.Reason)
			c.put(state.PutKey(&next))
		}
	}
}

// reason rewrites the 0.1 reason string that marks keys and nodes as held back by a restore, because
// confirming the restore finds them by the current wording. It returns other reasons unchanged.
func (c *conversion) reason(old string) string {
	r := c.before.Restoration
	if r != nil && old == fmt.Sprintf("restored under epoch %d: awaits an operator's confirmation",
		r.Statement.NewEpoch) {
		return r.Reason()
	}
	return old
}

// StatusFile migrates the file in which release 0.1 recorded that a node was removed or quarantined, from
// standing.json to membership.json. It writes the new file completely before deleting the old one.
func StatusFile(dataDir string) error {
	old := filepath.Join(dataDir, "standing.json")
	var status state.MembershipStatus
	err := atomicfile.ReadJSON(old, &status)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}

	if err == nil {
		status.State = keyring.NodeState(strings.NewReplacer("departed", string(keyring.NodeLeft),
			"lapsed", string(keyring.NodeExpired)).Replace(string(status.State)))
		err = atomicfile.WriteJSON(filepath.Join(dataDir, "membership.json"), status)
	}
	if err == nil {
		err = os.Remove(old)
	}
	if err != nil {
		return fault.New(fault.Invalid, "migrate %s: %w", old, err)
	}
	return nil
}
