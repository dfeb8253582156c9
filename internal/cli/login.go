package cli

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/config"
	"freehold.dev/freehold/internal/cli/ui"
	"freehold.dev/freehold/internal/kernel/fspath"
)

const defaultServer = "http://127.0.0.1:8080"

func (a *app) loginCommand() *cobra.Command {
	var username, name string
	var fromStdin, sso bool
	cmd := &cobra.Command{
		Use:   "login [SERVER]",
		Short: "Log in to a server and save the session as a context",
		Long: `Log in to a server and save the session, which lasts 12 hours, in ~/.config/freehold/config.yaml.
SERVER defaults to that of the current context, or to ` + defaultServer + `.

If no trusted CA signed the server's certificate, its key is pinned. Compare the fingerprint with the
one that the server prints at startup, or pass that one with --fingerprint.

With --sso, log in at the server's identity provider in a browser on any machine, then paste the code
that the browser shows. The command waits for ten minutes. It prints the URL, and opens it with
$BROWSER or the desktop's browser; set BROWSER=none to prevent that.`,
		Example: "  freehold login https://cloud.example.com:8080 --username admin\n" +
			"  freehold login https://cloud.example.com --sso\n" +
			"  printf %s \"$PASSWORD\" | freehold login cloud.example.com:8080 --username ci --password-stdin",
		Args: cmdutil.MaxArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if sso && (username != "" || fromStdin) {
				return cmdutil.Usagef("--sso cannot be combined with --username or --password-stdin")
			}
			conn, err := a.loginTarget(args)
			if err != nil {
				return err
			}
			conn.Name = cmp.Or(name, conn.Name)
			if err := a.trust(cmd.Context(), &conn); err != nil {
				return err
			}
			if sso {
				return a.login(cmd.Context(), conn, a.loginWithSSO)
			}
			password, err := a.credentials(&username, fromStdin)
			if err != nil {
				return err
			}
			return a.login(cmd.Context(), conn, func(ctx context.Context, c *client.Client) (*identityv1.Session, error) {
				return c.Login(ctx, username, password)
			})
		},
	}
	cmd.Flags().StringVarP(&username, "username", "u", "", "user name")
	cmd.Flags().BoolVar(&fromStdin, "password-stdin", false, "read the password from standard input")
	cmd.Flags().BoolVar(&sso, "sso", false, "log in with single sign-on, in a browser")
	cmd.Flags().StringVar(&name, "name", "", "name of the context; default: the server's host and port")
	return cmd
}

// loginTarget returns the context to log in to, with its TLS settings but without a token.
func (a *app) loginTarget(args []string) (config.Context, error) {
	if len(args) == 1 {
		a.Flags.Server = args[0]
	}
	conn, err := a.Connection()
	if errors.Is(err, cmdutil.ErrNoServer) {
		conn.Server = defaultServer
		err = nil
	}
	if err != nil {
		return conn, err
	}
	u, err := client.ParseServer(conn.Server)
	if err != nil {
		return conn, err
	}
	conn.Server = u.String()
	conn.Token = ""
	if conn.Name == "" {
		conn.Name = u.Host + u.Path
	}
	if conn.CertificateAuthority != "" {
		conn.CertificateAuthority, err = fspath.Abs(conn.CertificateAuthority)
	}
	return conn, err
}

// credentials reads and returns the password. If *username is empty, it first prompts for the user
// name and stores it there.
func (a *app) credentials(username *string, fromStdin bool) (string, error) {
	if *username == "" {
		tty, ok := ui.Terminal(a.In)
		if fromStdin || !ok {
			return "", errors.New("--username is required")
		}
		a.Notef("Username: ")
		line, err := bufio.NewReader(tty).ReadString('\n')
		*username = strings.TrimSpace(line)
		if err != nil || *username == "" {
			return "", errors.New("a user name is required")
		}
	}
	return a.ReadPassword(fromStdin, "Password: ")
}

// login saves the session that authenticate returns.
func (a *app) login(ctx context.Context, conn config.Context, authenticate func(context.Context, *client.Client) (*identityv1.Session, error)) error {
	c, err := a.ClientFor(conn)
	if err != nil {
		return err
	}
	session, err := authenticate(ctx, c)
	if client.IsUnauthorized(err) {
		// Do not wrap the error, which would be printed with the advice to log in.
		return fmt.Errorf("login to %s failed: %s", conn.Server, err.Error())
	}
	if err != nil {
		return err
	}
	conn.User, conn.Token = session.User, session.Token
	conn.Fingerprint = a.CurrentFingerprint(conn.Fingerprint)
	path, err := config.Path(a.Getenv)
	if err != nil {
		return err
	}
	if err := config.Save(path, conn); err != nil {
		return err
	}
	a.Printf("Logged in to %s as %s until %s (context %q).\n", conn.Server, session.User,
		session.ExpiresAt.Local().Format(time.DateTime), conn.Name)
	return nil
}

func (a *app) logoutCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "logout",
		Short: "End the session and remove its token",
		Args:  cmdutil.MaxArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			conn, err := a.Connection()
			if err != nil {
				return err
			}
			if conn.Token == "" {
				return fmt.Errorf("not logged in to %s", conn.Server)
			}
			c, err := a.ClientFor(conn)
			if err != nil {
				return err
			}
			revokeErr := c.Logout(cmd.Context())
			switch {
			case client.IsUnauthorized(revokeErr):
				revokeErr = nil // the session has already ended
			case revokeErr != nil && !client.IsConnect(revokeErr):
				return fmt.Errorf("%w; to remove the token locally, run 'freehold context delete %s'", revokeErr, cmp.Or(conn.Name, "NAME"))
			}
			// Remove the token even if the server is unreachable.
			if err := a.removeToken(conn); err != nil {
				return errors.Join(revokeErr, err)
			}
			if revokeErr != nil {
				return fmt.Errorf("the token was removed locally, but the session is still valid: %w", revokeErr)
			}
			a.Printf("Logged out of %s.\n", conn.Server)
			return nil
		},
	}
}

func (a *app) removeToken(conn config.Context) error {
	if conn.Name == "" {
		return nil
	}
	return a.EditConfig(func(c *config.Config) error {
		if stored, ok := c.Get(conn.Name); ok && stored.Token == conn.Token {
			stored.Token = ""
			c.Set(stored)
		}
		return nil
	})
}

func (a *app) whoamiCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "whoami", Short: "Show the current user and role", Args: cmdutil.MaxArgs(0)}
	output := a.FormatFlag(cmd)
	cmd.RunE = a.WithClient(func(ctx context.Context, c *client.Client, _ []string) error {
		me, err := c.Whoami(ctx)
		if err != nil {
			return err
		}
		if output.Structured() {
			return output.Print(me)
		}
		a.Printf("%s (role %s) at %s\n", me.User, me.Role, c.Server())
		return nil
	})
	return cmd
}
