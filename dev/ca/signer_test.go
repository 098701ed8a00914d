package ca_test

import (
	"encoding/asn1"
	"math/big"
	"testing"

	"github.com/iapmesh/iapmesh/dev/ca"
)

func TestSignatureIntegersAreFullWidthForWine(t *testing.T) {
	t.Parallel()
	a, err := ca.Open(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}

	for range 600 { // by chance, one signature in 128 would have a short integer
		leaf, err := a.Leaf("localhost")
		if err != nil {
			t.Fatal(err)
		}
		var signature struct{ R, S *big.Int }
		if _, err := asn1.Unmarshal(leaf.Leaf.Signature, &signature); err != nil {
			t.Fatal(err)
		}
		if r, s := len(signature.R.Bytes()), len(signature.S.Bytes()); r != 32 || s != 32 {
			t.Fatalf("signature has r of %d bytes and s of %d bytes, want 32 each", r, s)
		}
	}
}
