package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/config"
)

// adminUser is the user that a server creates at its first start.
const adminUser = "admin"

// account is the user of this machine whose CLI is logged in.
type account struct {
	name string
	// configHome is the user's XDG_CONFIG_HOME.
	configHome string
}

func (in *installer) planLogin(ctx context.Context, p *plan) error {
	// Unlike os/user without cgo, getent also finds the users of a directory service.
	name := cmp.Or(in.user, in.Getenv("SUDO_USER"), in.Getenv("DOAS_USER"), "root")
	entry, err := in.exec(ctx, "", "getent", "passwd", "--", name)
	fields := strings.Split(entry, ":")
	if err != nil || len(fields) < 6 {
		return fmt.Errorf("--user: this machine has no user %q", name)
	}
	p.account = account{name: fields[0], configHome: filepath.Join(fields[5], ".config")}
	if in.user == "" {
		p.account.configHome = cmp.Or(in.Getenv("XDG_CONFIG_HOME"), p.account.configHome)
	}
	if !in.passwordStdin {
		return nil
	}
	if p.password, err = in.ReadPassword(true, ""); err != nil {
		return err
	}
	if p.password == "" {
		return errors.New("--password-stdin: standard input is empty")
	}
	return nil
}

// login makes an administrator's session the account's current context, and returns a client with such
// a session. initial is the password that the server was first started with, if that is known.
func (in *installer) login(ctx context.Context, c *client.Client, p *plan, fingerprint, initial string) (*client.Client, error) {
	if saved, ok := p.account.savedSession(ctx, c, fingerprint); ok && p.password == "" {
		if err := in.runCLI(ctx, p.account, "", "context", "use", saved.Name); err != nil {
			return nil, err
		}
		in.report("ok", "CLI", "%s is logged in as %s", p.account.name, saved.User)
		return c.WithToken(saved.Token), nil
	}
	password, err := in.adminPassword(ctx, c, p.password, initial)
	if err != nil {
		return nil, err
	}
	session, err := c.Login(ctx, adminUser, password)
	if err != nil {
		// Do not wrap the error, which would be printed with the advice to log in.
		return nil, fmt.Errorf("log in as %s: %s; if the password is lost, stop the service and run 'sudo -u freehold freehold reset-password --data %s'",
			adminUser, err.Error(), p.dataDir)
	}
	err = in.runCLI(ctx, p.account, password, "login", c.Server(), "--fingerprint", fingerprint, "--username", adminUser, "--password-stdin")
	if err != nil {
		return nil, err
	}
	in.report("ok", "CLI", "%s is logged in as %s", p.account.name, adminUser)
	return c.WithToken(session.Token), nil
}

// adminPassword returns the password to log in with. If the initial one is still valid, a given one
// replaces it; this keeps the given one off the disk.
func (in *installer) adminPassword(ctx context.Context, c *client.Client, given, initial string) (string, error) {
	if initial != "" {
		session, err := c.Login(ctx, adminUser, initial)
		switch {
		case client.IsUnauthorized(err): // it has been changed
		case err != nil:
			return "", fmt.Errorf("log in as %s: %w", adminUser, err)
		case given == "" || given == initial:
			return initial, nil
		default:
			if err := c.WithToken(session.Token).ChangePassword(ctx, initial, given); err != nil {
				return "", fmt.Errorf("--password-stdin: %w", err)
			}
			in.report("ok", "password", "that of %s is now the one from standard input", adminUser)
		}
	}
	if given != "" {
		return given, nil
	}
	if !in.Asks() {
		return "", errors.New(`the server already has a password for "admin"; pass it with --password-stdin`)
	}
	return in.ReadPassword(false, `Password of the server's user "admin": `)
}

// savedSession returns a context of the account that is logged in to the server as an administrator.
func (a account) savedSession(ctx context.Context, c *client.Client, fingerprint string) (config.Context, bool) {
	saved, err := config.Load(filepath.Join(a.configHome, "freehold", "config.yaml"))
	if err != nil {
		return config.Context{}, false // root may be unable to read a home directory on NFS
	}
	current, _ := saved.Get("")
	for _, conn := range slices.Insert(saved.Contexts, 0, current) {
		if conn.Server != c.Server() || conn.Fingerprint != fingerprint {
			continue
		}
		if me, err := c.WithToken(conn.Token).Whoami(ctx); err == nil && me.Role == "admin" {
			return conn, true
		}
	}
	return config.Context{}, false
}

// runCLI runs this program as the account, so that root writes nothing in its home directory.
func (in *installer) runCLI(ctx context.Context, a account, stdin string, args ...string) error {
	self, err := os.Executable()
	if err != nil {
		return fmt.Errorf("find this program: %w", err)
	}
	prefix := []string{"--user=" + a.name, "--", "env", "-i", "XDG_CONFIG_HOME=" + a.configHome, self}
	if _, err := in.exec(ctx, stdin, "runuser", append(prefix, args...)...); err != nil {
		return fmt.Errorf("log %s in: %w", a.name, err)
	}
	return nil
}
