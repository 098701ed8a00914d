package keyring_test

import (
	"crypto/ed25519"
	"fmt"
	"log"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// This example follows a single-use provisioning key from its creation to its revocation.
func Example() {
	now := time.Date(2027, 1, 1, 9, 0, 0, 0, time.UTC)
	proxy := []keyring.Role{keyring.RoleProxy}
	publicKey, _, err := ed25519.GenerateKey(nil)
	if err != nil {
		log.Fatal(err)
	}

	// By default, a key admits one node and expires after 24 hours.
	key, err := keyring.IssueKey(keyring.KeyRequest{
		PublicKey: publicKey, Name: "edge", Grants: proxy, By: "ana", Now: now,
	})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("issued:", key.State)

	// A transition returns the updated record, which the leader would commit.
	join := keyring.JoinFacts{Node: "n-1", Name: "proxy-1", Roles: proxy, Region: "eu-west", Now: now}
	key, err = keyring.AdmitJoin(key, join)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("after the first join:", key.State)

	join.Node, join.Name = "n-2", "proxy-2"
	_, err = keyring.AdmitJoin(key, join)
	fmt.Println("second join refused:", fault.Is(err, fault.Exhausted))

	// CascadeKeep revokes the key but keeps the nodes that joined with it.
	key, _, err = keyring.RevokeKey(key, nil, keyring.RevokeRequest{
		Cascade: keyring.CascadeKeep, By: "ana", Now: now,
	})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("after the revocation:", key.State)
	// Output:
	// issued: active
	// after the first join: exhausted
	// second join refused: true
	// after the revocation: revoked
}
