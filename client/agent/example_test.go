package agent_test

import (
	"context"
	"crypto/ed25519"
	"encoding/base64"
	"errors"
	"fmt"
	"log"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	"freehold.dev/freehold/client/agent"
)

// Enroll a node, send its first report, and poll for work.
func Example() {
	hub := startFakeHub()
	defer hub.Close()
	ctx := context.Background()

	c, err := agent.New(agent.Options{Server: hub.URL})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	// To start later sessions, a real agent stores the private key and the refresh credential that
	// Enroll returns.
	publicKey, _, err := ed25519.GenerateKey(nil)
	if err != nil {
		log.Fatal(err)
	}
	_, err = c.Enroll(ctx, agentv1.EnrollRequest{
		NodeID:          "edge-7",
		EnrollmentToken: "TOKEN", // printed by "freehold create node edge-7"
		PublicKey:       base64.StdEncoding.EncodeToString(publicKey),
		ProtocolVersion: agentv1.ProtocolVersion,
		AgentVersion:    "1.0.0",
		BootID:          "boot-1",
		BootSeq:         1,
	})
	if err != nil {
		log.Fatal(err)
	}

	// The first report of a boot must list all streams. This node has none yet.
	_, err = c.Report(ctx, agentv1.Report{BootID: "boot-1", BootSeq: 1, ReportSeq: 1, Full: true})
	if err != nil {
		log.Fatal(err)
	}

	work, err := c.Commands(ctx, 30*time.Second)
	if err != nil {
		log.Fatal(err)
	}
	for _, command := range work.Commands {
		fmt.Printf("%s should be %s with %s\n", command.StreamID, command.State, command.ConfigVersion)
	}
	// Output: orders should be running with cfg-1
}

// Renew a session that has expired, and repeat the request.
func ExampleClient_Session() {
	hub := startFakeHub()
	defer hub.Close()
	ctx := context.Background()

	c, err := agent.New(agent.Options{Server: hub.URL})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	c.SetSessionToken("expired")

	work, err := c.Commands(ctx, 30*time.Second)
	if agent.HasCode(err, agentv1.CodeSessionExpired) {
		fmt.Println("renewing the session")
		refreshCredential, privateKey := storedCredentials() // from the enrollment
		_, err = c.Session(ctx, agentv1.SessionRequest{
			NodeID:            "edge-7",
			RefreshCredential: refreshCredential,
			ProtocolVersion:   agentv1.ProtocolVersion,
			AgentVersion:      "1.0.0",
			BootID:            "boot-1",
			BootSeq:           1,
		}, privateKey)
		if err != nil {
			log.Fatal(err)
		}
		work, err = c.Commands(ctx, 30*time.Second)
	}
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("commands:", len(work.Commands))
	// Output:
	// renewing the session
	// commands: 1
}

// The client does not retry, so the caller must tell a rejection from a lost connection.
func ExampleError() {
	hub := startFakeHub()
	defer hub.Close()

	c, err := agent.New(agent.Options{Server: hub.URL})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	c.SetSessionToken(sessionToken)

	_, err = c.Config(context.Background(), "cfg-99")
	var rejected *agent.Error
	var unreachable *agent.ConnectError
	switch {
	case errors.As(err, &rejected):
		fmt.Println("rejected:", rejected.Status, rejected.Code)
	case errors.As(err, &unreachable):
		fmt.Println("try again later:", unreachable)
	case err != nil:
		log.Fatal(err)
	}
	// Output: rejected: 404 not_found
}
