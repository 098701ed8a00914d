package robustness_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/service"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// grace is the grace period of key rotations. It is longer than any sequence, so a rotated key keeps
// working until it is revoked.
const grace = time.Hour

// key is a provisioning key or a service key.
type key struct {
	*credential
	id    string
	chain string // the id of the first key in its rotation chain
}

// keyFile returns the path of a key's secret. The test stores keys by ID, and the rotator stores them by
// name.
func (c *cluster) keyFile(idOrName string) string { return filepath.Join(c.dir, idOrName+".key") }

func (c *cluster) addKey(name string, secret keyring.ProvisioningSecret, chain string) {
	id := secret.ID()
	cred := &credential{name: id, labels: []string{"key:" + name}}

	if name == ciKey {
		token, err := service.SignToken(secret, nodetest.EchoHost, time.Now(), time.Now().Add(time.Hour))
		c.must(err)
		cred.kind, cred.try = serviceKey, c.withHeader("Authorization", "Bearer "+token)
	} else {
		c.must(os.WriteFile(c.keyFile(id), []byte(secret.String()), 0o600))
		cred.kind, cred.try = provisioningKey, func(context.Context, *machine) error { return c.tryJoin(id) }
	}

	c.keys[id] = &key{credential: c.model.add(cred), id: id, chain: cmp.Or(chain, id)}
}

// tryJoin joins a new proxy with the key, and then makes the proxy leave the mesh again.
func (c *cluster) tryJoin(id string) error {
	c.joinMu.Lock()
	defer c.joinMu.Unlock()

	if err := c.provision(c.joiner, c.keyFile(id)); err != nil {
		return err
	}
	c.must(c.retire(c.joiner))
	return nil
}

// activeKey returns the key that the mesh currently uses under a name.
func (c *cluster) activeKey(name string) (*key, error) {
	if !c.hasQuorum() {
		return nil, errNoQuorum
	}

	for _, k := range read(c, iapmeshv1.KeyServiceClient.ListKeys, &iapmeshv1.ListKeysRequest{}).Keys {
		if known := c.keys[k.Id]; known != nil && !known.revoked() && k.Name == name &&
			k.State == iapmeshv1.KeyState_KEY_STATE_ACTIVE {
			return known, nil
		}
	}
	return nil, errNotApplicable
}

func (c *cluster) issueKey(args []string) error {
	name, secret := args[0], c.mesh.NewSecret()
	req := &iapmeshv1.IssueKeyRequest{Name: name, PublicKey: secret.PublicKey()}
	if name == ciKey {
		req.Service, req.RouteSelector = ciKey, openPath[1:]
	} else {
		req.Grants, req.MaxUses = []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}, proto.Uint32(0)
	}

	if _, err := call(c, iapmeshv1.KeyServiceClient.IssueKey, req); err != nil {
		return err
	}
	c.addKey(name, secret, "")
	return nil
}

func (c *cluster) rotateKey(args []string) error {
	name, secret := args[0], c.mesh.NewSecret()
	current, err := c.activeKey(name)
	if err != nil {
		return err
	}

	_, err = call(c, iapmeshv1.KeyServiceClient.RotateKey, &iapmeshv1.RotateKeyRequest{Key: current.id,
		SuccessorPublicKey: secret.PublicKey(), Grace: durationpb.New(grace)})
	if err != nil {
		return err
	}
	c.addKey(name, secret, current.chain)
	return nil
}

// rotateKeyBySchedule makes the first control node rotate a key. It returns as soon as the successor's
// secret is stored, so the next step may race with the end of the rotation.
func (c *cluster) rotateKeyBySchedule(args []string) error {
	name, rotator := args[0], c.controls[0]
	current, err := c.activeKey(name)
	if err != nil || !rotator.reachable() {
		return errNotApplicable
	}

	_, err = call(c, iapmeshv1.RotationServiceClient.ScheduleKey, &iapmeshv1.ScheduleKeyRequest{Key: current.id,
		RotateEvery: durationpb.New(6 * grace), RotateGrace: durationpb.New(grace), Rotator: rotator.id()})
	if err != nil {
		return err
	}

	_, err = call(c, iapmeshv1.RotationServiceClient.RequestKeyRotation,
		&iapmeshv1.RequestKeyRotationRequest{Key: current.id})
	if err != nil {
		return err
	}

	c.eventually("liveness", func() error {
		text, _ := os.ReadFile(c.keyFile(name)) // missing before the first rotation
		secret, err := keyring.ParseSecret(strings.TrimSpace(string(text)))
		if err == nil && c.keys[secret.ID()] == nil {
			c.addKey(name, secret, current.chain)
			return nil
		}

		// If the rotation of an earlier step was still in progress, that rotation also fulfills this request.
		keys, _ := call(c, iapmeshv1.KeyServiceClient.ListKeys, &iapmeshv1.ListKeysRequest{})
		rotated := func(k *iapmeshv1.ProvisioningKey) bool { return k.Id == current.id && k.Successor == secret.ID() }
		if err == nil && slices.ContainsFunc(keys.GetKeys(), rotated) {
			return nil
		}
		return fmt.Errorf("the rotator has stored no successor of key %s (%s)\nkeys: %v\nwarnings: %v", name,
			current.id, keys.GetKeys(), c.status().Warnings)
	})
	return nil
}

func (c *cluster) revokeKey(args []string) error {
	name, cascade := args[0], args[1]
	if name == ciKey {
		cascade = "keep" // a service key has no nodes
	}

	resp, err := call(c, iapmeshv1.KeyServiceClient.RevokeKey, &iapmeshv1.RevokeKeyRequest{Key: name,
		Cascade: iapmeshv1.Cascade(iapmeshv1.Cascade_value["CASCADE_"+strings.ToUpper(cascade)]), Reason: reason})
	if err != nil {
		return err
	}

	if cascade != "keep" {
		c.cascade(resp, cascade == "quarantine")
	}
	c.revoked(c.model.labelled("key:"+name), revocation{covers: c.awaitRollout(resp.Rollout)})
	return nil
}

// cascade evicts the proxies that joined with any key of a revoked rotation chain. The model does not
// specify what happens to the proxies of an earlier chain with the same name.
func (c *cluster) cascade(resp *iapmeshv1.RevokeKeyResponse, quarantine bool) {
	markUnspecified(c.model.filter(func(cred *credential) bool { // including the proxies that have left
		return cred.isRenewalSecret() ||
			slices.ContainsFunc(cred.labels, func(l string) bool { return strings.HasPrefix(l, "at:p") })
	}))

	var members []*machine
	revoked := c.keys[resp.Key.Id]
	for _, m := range c.machines {
		switch {
		case !m.joined || m.key == nil:
		case !m.optional && revoked != nil && m.key.chain == revoked.chain:
			m.evicted = true
			members = append(members, m)
		default:
			m.optional = true
			c.distrust(m)
		}
	}

	for _, m := range members {
		liftedBy := ""
		if quarantine {
			liftedBy = "release " + m.Name
		}
		c.evict(m, resp.Rollout, liftedBy)
	}
}

// revokeKeyID revokes, by its ID, the oldest valid key with the given name. The other keys must keep
// working.
func (c *cluster) revokeKeyID(args []string) error {
	keys := c.model.labelled("key:" + args[0])
	i := slices.IndexFunc(keys, (*credential).valid)
	if i < 0 {
		return errNotApplicable
	}

	resp, err := call(c, iapmeshv1.KeyServiceClient.RevokeKey,
		&iapmeshv1.RevokeKeyRequest{Key: keys[i].name, Cascade: iapmeshv1.Cascade_CASCADE_KEEP, Reason: reason})
	if err != nil {
		return err
	}

	c.revoked(keys[i:i+1], revocation{covers: c.awaitRollout(resp.Rollout)})
	return nil
}

func (c *cluster) suspendKey(args []string) error {
	name := args[0]
	resp, err := call(c, iapmeshv1.KeyServiceClient.SuspendKey,
		&iapmeshv1.SuspendKeyRequest{Key: name, Reason: reason})
	if err != nil {
		return err
	}

	c.revoked(c.model.labelled("key:"+name),
		revocation{covers: c.awaitRollout(resp.Rollout), liftedBy: "resume-key " + name})
	return nil
}

func (c *cluster) resumeKey(args []string) error {
	_, err := call(c, iapmeshv1.KeyServiceClient.ResumeKey, &iapmeshv1.ResumeKeyRequest{Key: args[0]})
	if err != nil {
		return err
	}
	c.model.lift()
	return nil
}

// rotate starts the rotation of one of the mesh's internal keys. It does not change the model, because a
// rotation must not end any session.
func (c *cluster) rotate(args []string) (err error) {
	switch args[0] {
	case "session-keys":
		_, err = call(c, iapmeshv1.KeyServiceClient.RotateSigningKeys, &iapmeshv1.RotateSigningKeysRequest{})
	case "gossip-key":
		_, err = call(c, iapmeshv1.InternalKeyServiceClient.RotateGossipKey, &iapmeshv1.RotateGossipKeyRequest{})
	case "group":
		_, err = call(c, iapmeshv1.InternalKeyServiceClient.RotateRecipientGroup,
			&iapmeshv1.RotateRecipientGroupRequest{Name: "proxies"})
	case "ca":
		err = c.rotateCA()
	}
	return err
}

func (c *cluster) rotateCA() error {
	_, err := call(c, iapmeshv1.InternalKeyServiceClient.RotateAuthority, &iapmeshv1.RotateAuthorityRequest{})
	if err == nil {
		c.awaitNewCA()
	}
	return err
}

func (c *cluster) allReachable() bool {
	return !slices.ContainsFunc(c.machines, func(m *machine) bool { return m.joined && !m.reachable() })
}

// awaitNewCA waits until the newest CA is active. It returns at once if a node is unreachable, because that
// delays the activation.
func (c *cluster) awaitNewCA() {
	if !c.allReachable() {
		return
	}

	c.eventually("liveness", func() error {
		all := c.mesh.Authorities()
		newest := all[len(all)-1]
		if newest.Authority.State != iapmeshv1.AuthorityState_AUTHORITY_STATE_ACTIVE {
			return errors.New("the new CA is not active")
		}
		c.awaitRollout(newest.Rollout)
		return nil
	})
}
