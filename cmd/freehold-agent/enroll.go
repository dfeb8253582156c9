package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/settings"
)

// tokenVariable keeps the enrollment token off the command line, which other users can see.
const tokenVariable = "FREEHOLD_ENROLLMENT_TOKEN"

func enrollCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "enroll", Short: "Enroll this machine as a node", Args: cobra.NoArgs,
		Long: `Generate a key for this node and register it with the server, using the token printed by
"freehold create node" or "freehold create node-token". A node token creates the node, which is
named after this host unless --node is set. The command can be retried if it fails.
Stop any agent that uses the same data directory first.`,
		Example: `  freehold-agent enroll --server https://hub.example.com:8080 --node node-a --token TOKEN
  echo "$TOKEN" | freehold-agent enroll --server https://hub.example.com:8080 --node node-a --token -`,
		RunE: enroll,
	}
	dataFlag(cmd)
	f := cmd.Flags()
	f.String("server", "", "base URL of the Freehold server")
	f.String("node", "", "ID of the node; default with a node token: the host name")
	f.String("token", "", "enrollment token, or - to read it from standard input; default: $"+tokenVariable)
	settings.PathFlag(f, "certificate-authority", "PEM file of CAs to trust for the server certificate")
	f.String("fingerprint", "", "SHA-256 fingerprint of the server certificate, to trust instead of a CA")
	f.StringToString("labels", nil, "node labels, as KEY=VALUE; they obtain no secrets or fleet variables until an operator confirms them")
	return cmd
}

func enroll(cmd *cobra.Command, _ []string) error {
	c, err := config(cmd)
	if err != nil {
		return err
	}
	f := cmd.Flags()
	text := func(name string) string {
		value, _ := f.GetString(name)
		return value
	}
	e := agent.Enrollment{
		Server: text("server"), NodeID: text("node"), Token: text("token"),
		CAFile: text("certificate-authority"), Fingerprint: text("fingerprint"),
	}
	e.Labels, _ = f.GetStringToString("labels")
	if e.Token, err = readToken(e.Token, cmd.InOrStdin()); err != nil {
		return err
	}
	if e.NodeID == "" && strings.HasPrefix(e.Token, hubv1.NodeTokenPrefix) {
		if e.NodeID, err = os.Hostname(); err != nil {
			return fmt.Errorf("read the host name: %w; set --node", err)
		}
	}
	if e.Server == "" || e.NodeID == "" {
		return errors.New("--server and --node are required: freehold create node prints the full command")
	}
	id, err := agent.Enroll(cmd.Context(), c, e)
	if err != nil {
		return err
	}
	_, err = fmt.Fprintf(cmd.OutOrStdout(), "node %s is enrolled at %s; start it with: freehold-agent run --data %s\n", id.NodeID, id.Server, fspath.Quote(c.Data))
	return err
}

func readToken(given string, in io.Reader) (string, error) {
	switch given {
	case "":
		given = os.Getenv(tokenVariable)
	case "-":
		const maxTokenBytes = 4 << 10
		raw, err := io.ReadAll(io.LimitReader(in, maxTokenBytes))
		if err != nil {
			return "", fmt.Errorf("read the token: %w", err)
		}
		given = string(raw)
	}
	given = strings.TrimSpace(given)
	if given == "" {
		return "", errors.New("an enrollment token is required: get one with freehold create node, and set --token or " + tokenVariable)
	}
	return given, nil
}
