package enroll_test

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// requireTokens makes the mesh's key one that is not secret, and accepts every token that begins with "valid".
func requireTokens(s *enroll.Server) {
	s.KeyOf = func(string) ed25519.PublicKey { return nil }
	s.TokenOf = func(_ context.Context, _, token string) string {
		if strings.HasPrefix(token, "valid") {
			return token
		}
		return ""
	}
}

func limited(err error) bool {
	return fault.Is(err, fault.Unavailable) && strings.Contains(err.Error(), "too many attempts")
}

// The leader is slow to decide, so more connections are open than the mesh port allows anonymous clients at one
// address.
func TestFleetBehindOneAddressJoinsAtFirstAttempt(t *testing.T) {
	t.Parallel()
	for _, proof := range []string{"secret key", "token"} {
		t.Run(proof, func(t *testing.T) {
			t.Parallel()
			const fleet = 80
			mesh := newTestMesh(t)
			if proof == "token" {
				mesh.configure = requireTokens
			}
			arrived, decide := make(chan struct{}, fleet), make(chan struct{})
			addr := mesh.serve(mesh.certificate(true),
				func(ctx context.Context, a *iapmeshv1.RelayJoinRequest) (*iapmeshv1.JoinResponse, error) {
					select {
					case arrived <- struct{}{}:
					default: // a retry
					}
					<-decide
					return mesh.admit(ctx, a)
				})

			var joins sync.WaitGroup
			for i := range fleet {
				r, token := mesh.request(addr), "valid"+rand.Text()
				r.Token = func(context.Context) (string, error) { return token, nil }
				joins.Go(func() {
					if _, err := enroll.Join(timeoutContext(t), r); err != nil {
						t.Errorf("join %d: %v", i, err)
					}
				})
				if i < 64 { // the server relays no more attempts at a time
					<-arrived
				}
			}
			// After a response, this connection is certain to have been counted as anonymous.
			if mesh.dial(addr).join(t, &iapmeshv1.JoinRequest{}) == nil {
				t.Error("an empty request succeeded")
			}
			close(decide)
			joins.Wait()

			if got := mesh.accepted.Load() - 1; got != fleet {
				t.Errorf("%d nodes made %d attempts, want one each", fleet, got)
			}
		})
	}
}

func TestUnprovenCallerCausesBoundedWork(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	var checks atomic.Int64
	mesh.configure = func(s *enroll.Server) {
		s.KeyOf = func(string) ed25519.PublicKey {
			checks.Add(1)
			return mesh.secret.PublicKey()
		}
	}
	conn := mesh.dial(mesh.serve(mesh.certificate(true), mesh.admit))
	body := must.Get(proto.Marshal(&iapmeshv1.JoinBody{Version: 1, KeyId: mesh.secret.ID()}))

	began := time.Now()
	for range 1000 {
		if conn.join(t, &iapmeshv1.JoinRequest{Body: body, ProvisioningSignature: make([]byte, 64)}) == nil {
			t.Fatal("a join with a wrong signature succeeded")
		}
	}

	seconds := int64(time.Since(began).Seconds()) + 1
	if got, most := checks.Load(), 250+20*seconds; got > most {
		t.Errorf("the server checked %d signatures, want at most %d", got, most)
	}
	if got, most := mesh.attempts.Load(), 20+2*seconds; got > most {
		t.Errorf("%d attempts reached the leader, want at most %d", got, most)
	}
}

// Successful joins are limited too, and a new token for each attempt does not get around the limit.
func TestJoinsWithOneKeyAreLimited(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.configure = requireTokens
	conn := mesh.dial(mesh.serve(mesh.certificate(true),
		func(context.Context, *iapmeshv1.RelayJoinRequest) (*iapmeshv1.JoinResponse, error) {
			return &iapmeshv1.JoinResponse{}, nil
		}))

	began, admitted := time.Now(), 0
	for range 1000 {
		body := must.Get(proto.Marshal(&iapmeshv1.JoinBody{KeyId: mesh.secret.ID(), Token: "valid" + rand.Text()}))
		if err := conn.join(t, &iapmeshv1.JoinRequest{Body: body}); err == nil {
			admitted++
		} else if !limited(err) {
			t.Fatalf("got error %v, want success or \"too many attempts\"", err)
		}
	}

	if most := 250 + 20*(int(time.Since(began).Seconds())+1); admitted < 250 || admitted > most {
		t.Errorf("%d joins were admitted, want 250 to %d", admitted, most)
	}
}
