package main

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/internal/kernel/settings"
	"freehold.dev/freehold/internal/metal/daemon"
)

func joinCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "join",
		Short: "Add this host to a Freehold server",
		Long: `Register this host with a server, using the token printed by "freehold create host-token", and store
its certificate in the base directory. The token is single-use, but the command can be repeated if it
fails. Give it the same settings as "metald serve": the server records the ports.`,
		Example: `  metald join --server https://freehold.example.com:8080 --token TOKEN
  echo "$TOKEN" | metald join --server https://192.0.2.1:8080 --fingerprint sha256:HEX --token -`,
		Args: cobra.NoArgs,
		RunE: join,
	}
	f := cmd.Flags()
	serveFlags(f)
	f.String("server", "", "URL at which this host and its VMs reach the Freehold server")
	f.String("token", "", "host token, or - to read it from standard input")
	f.String("fingerprint", "", "SHA-256 fingerprint of the server's key, to trust instead of a CA")
	settings.PathFlag(f, "certificate-authority", "PEM file of CAs to trust for the server certificate")
	f.String("name", "", "name of the host (default: the name it last joined with, or its short host name)")
	f.String("address", "", "IP address at which the server and other hosts reach this host (default: that of --listen, or of the route to the server)")
	f.Bool("force", false, "join although the host has VMs that the server may not know")
	return cmd
}

func join(cmd *cobra.Command, _ []string) error {
	var cfg daemon.JoinConfig
	if err := loadSettings(cmd, &cfg); err != nil {
		return err
	}
	if cfg.Token == "-" {
		const maxTokenBytes = 4 << 10
		token, err := io.ReadAll(io.LimitReader(cmd.InOrStdin(), maxTokenBytes))
		if err != nil {
			return fmt.Errorf("read the token: %w", err)
		}
		cfg.Token = strings.TrimSpace(string(token))
	}
	m, err := daemon.Join(cmd.Context(), cfg)
	if err != nil {
		return err
	}
	r := m.Registration
	if r.Address.IsLoopback() {
		cmd.PrintErrln("warning: other hosts cannot reach a loopback address; before adding one, join again with --address")
	} else if strings.HasPrefix(r.ServerURL, "http:") {
		cmd.PrintErrln("warning: the connection to the server is not encrypted")
	}
	next := `Start or restart "metald serve" with the same settings.`
	if cmd.Flag("config").Value.String() == packagedConfig {
		next = `Start the service with "systemctl enable --now metald", or restart it if it is running.`
	}
	_, err = fmt.Fprintf(cmd.OutOrStdout(), "host %s joined %s with address %s\n%s The server must be able to reach TCP port %d.\n",
		m.Name, r.ServerURL, r.Address, next, r.APIPort)
	return err
}
