package audit_test

import (
	"bytes"
	"crypto/ed25519"
	"fmt"
	"log"
	"time"

	"github.com/iapmesh/iapmesh/audit"
)

// This example writes a short log, verifies it, and then detects a modified record.
func Example() {
	const node, run = "proxy-1", audit.Run(1)
	now := time.Date(2027, 1, 1, 9, 0, 0, 0, time.UTC)
	publicKey, privateKey, err := ed25519.GenerateKey(nil)
	if err != nil {
		log.Fatal(err)
	}

	// The node appends each record to its tree.
	tree := audit.NewTree()
	var frames []audit.Frame
	for _, path := range []string{"/pages", "/admin"} {
		record := audit.Record{Kind: audit.KindDecision, Time: now, Path: path, Decision: audit.Allow}
		body := record.AppendJSON(nil)
		frames = append(frames, audit.Frame{Kind: audit.RecordFrame, Run: run, Seq: tree.Size(), Body: body})
		tree.Append(audit.LeafHash(body))
	}

	// One signed checkpoint covers both records.
	checkpoint := audit.Checkpoint{
		Mesh: "example", Node: node, Run: run, Size: tree.Size(), Root: tree.Root(), Time: now,
	}
	signed, err := checkpoint.Sign(audit.SignWith(privateKey))
	if err != nil {
		log.Fatal(err)
	}
	frames = append(frames, audit.Frame{Kind: audit.CheckpointFrame, Run: run, Seq: tree.Size(), Body: signed})

	// Verification needs only the node's public key.
	verify := func() {
		verifier := audit.Verifier{NodeKey: func(string) (ed25519.PublicKey, error) { return publicKey, nil }}
		for _, frame := range frames {
			verifier.Add(node, frame)
		}
		report := verifier.Report()
		fmt.Println("ok:", report.OK(), "proved:", report.Runs[0].Proved)
		for _, finding := range report.Findings() {
			fmt.Printf("%s: records [%d, %d)\n", finding.Kind, finding.From, finding.To)
		}
	}
	verify()

	frames[1].Body = bytes.ReplaceAll(frames[1].Body, []byte("/admin"), []byte("/pages"))
	verify()
	// Output:
	// ok: true proved: 2
	// ok: false proved: 0
	// changed: records [0, 2)
}
