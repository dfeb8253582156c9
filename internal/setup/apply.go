package setup

import (
	"context"
	"crypto/rand"
	"fmt"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/client"
)

func (in *installer) apply(ctx context.Context, p *plan) error {
	in.Printf("\nSetting up\n")
	initial := p.settings.get("admin-password")
	generate := p.newServer && initial == ""
	if generate {
		// Save it before the server uses it, so that an interruption cannot lose it.
		initial = rand.Text()
		if err := saveInitialPassword(initial); err != nil {
			return fmt.Errorf("save the initial password: %w", err)
		}
	}
	c, fingerprint, err := in.startServer(ctx, p)
	if err != nil {
		return err
	}
	if c, err = in.login(ctx, c, p, fingerprint, initial); err != nil {
		return err
	}
	if !in.noHost {
		if err := in.ensurePool(ctx, c, p); err != nil {
			return err
		}
		if err := in.ensureHost(ctx, c, p, fingerprint); err != nil {
			return err
		}
	}
	token, err := client.HostTokens(c).Create(ctx, &atlasv1.HostToken{})
	if err != nil {
		return fmt.Errorf("create a token for another host: %w", err)
	}

	in.Printf("\nFreehold is ready.\n\n  Console   %s (your browser will warn of its self-signed certificate)\n  User      %s\n", c.Server(), adminUser)
	switch {
	case p.password != "": // the user has chosen it
	case generate:
		in.Printf("  Password  %s (shown only once; change it with 'freehold set password')\n", initial)
	case p.settings.hasGeneratedPassword:
		in.Printf("  Password  %s, unless you have changed it (shown only once)\n", initial)
	case p.settings.env["admin-password"] != "":
		in.Printf("  Password  in %s, unless you have changed it\n", serverEnvFile)
	}
	// Remove it only after it has been shown, so that an interruption cannot lose it.
	if generate || p.settings.hasGeneratedPassword {
		err := editFile(serverEnvFile, func(text string) (string, error) { return withoutGeneratedPassword(text), nil })
		if err != nil {
			return fmt.Errorf("remove the initial password from %s: %w", serverEnvFile, err)
		}
	}
	in.Printf("\nTo add a host, install the package metald on it, and run this there within 24 hours:\n\n"+
		"  sudo metald join --server %s --token %s --fingerprint %s && sudo systemctl enable --now metald\n",
		c.Server(), token.Status.Token, fingerprint)
	if !in.noHost {
		in.Printf("\nNext, create a VM and log in to it:\n\n  freehold create vm web --image debian-13 --wait\n  freehold ssh web\n")
	}
	return nil
}

// startServer returns a client without a session once the server responds.
func (in *installer) startServer(ctx context.Context, p *plan) (c *client.Client, fingerprint string, err error) {
	if err := in.startService(ctx, serverService, serverSettingsFile, p.serverChanges, p.newServer); err != nil {
		return nil, "", err
	}
	err = in.waitFor(ctx, serverService, func(ctx context.Context) (err error) {
		if fingerprint, err = p.fingerprint(); err != nil {
			return err
		}
		if c, err = client.New(client.Config{Server: p.serverURL(), Fingerprint: fingerprint}); err != nil {
			return err
		}
		_, err = c.Version(ctx)
		return err
	})
	if err != nil {
		return nil, "", err
	}
	in.report("ok", "server", "running at %s", c.Server())
	return c, fingerprint, nil
}
