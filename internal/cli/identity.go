package cli

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/crypto/bcrypt"

	identityv1 "freehold.dev/freehold/api/identity"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
)

// registerIdentity sets the hooks of tokens and returns the user and token commands by verb.
func (a *app) registerIdentity() map[string][]*cobra.Command {
	a.Extend("APIToken", resource.Hooks{Prepare: prepareTokens})
	return map[string][]*cobra.Command{"create": {a.createUserCommand(), a.createTokenCommand()}}
}

// prepareTokens makes token commands default to the current user. For a user who is not an
// administrator, it switches to the self-service routes and disables the watch verb.
func prepareTokens(ctx context.Context, c *client.Client, k *resource.Kind) error {
	me, err := c.Whoami(ctx)
	if err != nil {
		return err
	}
	k.DefaultParent = me.User
	if me.Role == "admin" {
		return nil
	}
	k.ListsAcrossParents = true
	k.Verbs = slices.DeleteFunc(k.Verbs, func(v meta.Verb) bool { return v == meta.VerbWatch })
	k.Open = func(c *client.Client, user string) resource.Collection {
		if user == "" || user == me.User {
			return resource.OpenPath(c, client.OwnTokensPath)
		}
		return resource.OpenPath(c, k.CollectionPath(user))
	}
	return nil
}

// manifestHashCost is the bcrypt cost of the password hash in a printed manifest.
const manifestHashCost = 12

func (a *app) createUserCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "user NAME",
		Short:   "Create a user",
		Example: `  printf %s "$PASSWORD" | freehold create user ada --role edit --password-stdin`,
	}
	role := cmd.Flags().String("role", "view", "role: view, edit or admin")
	fromStdin := cmd.Flags().Bool("password-stdin", false, "read the password from standard input")
	cmdutil.CompleteFlag(cmd, "role", "view", "edit", "admin")
	creator := a.CreatorFlags(cmd)
	return creator.Action(cmd, "", func(ctx context.Context, c *client.Client, t resource.Target) error {
		password, err := a.newPassword(*fromStdin)
		if err != nil {
			return err
		}
		user := &identityv1.User{Metadata: meta.Metadata{Name: t.Name}, Spec: identityv1.UserSpec{Role: *role, Password: password}}
		if creator.DryRun() && creator.Output.Structured() {
			// A manifest is meant to be saved, so it must not hold the password.
			hash, err := bcrypt.GenerateFromPassword([]byte(password), manifestHashCost)
			if err != nil {
				return fmt.Errorf("hash the password: %w", err)
			}
			user.Spec = identityv1.UserSpec{Role: *role, PasswordHash: string(hash)}
		}
		if creator.DryRun() {
			return creator.Preview(ctx, t, user)
		}
		if _, err := client.Users(c).Create(ctx, user); err != nil {
			return err
		}
		a.Printf("%s created\n", t)
		return nil
	})
}

// newPassword reads a password and, on a terminal, its confirmation.
func (a *app) newPassword(fromStdin bool) (string, error) {
	password, err := a.ReadPassword(fromStdin, "New password: ")
	if err != nil {
		return "", err
	}
	if password == "" {
		return "", errors.New("the password must not be empty")
	}
	if fromStdin {
		return password, nil
	}
	confirmation, err := a.ReadPassword(false, "Confirm password: ")
	if err != nil {
		return "", err
	}
	if confirmation != password {
		return "", errors.New("the passwords do not match")
	}
	return password, nil
}

func (a *app) createTokenCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "token NAME",
		Short: "Create an API token and print it",
		Long: "Create an API token with the permissions of a user, by default the current one. " +
			"Only administrators can name another. The token is printed only once.",
		Example: "  export FREEHOLD_TOKEN=$(freehold create token ci --user robot --ttl 720h)",
	}
	ttl := cmd.Flags().Duration("ttl", 30*24*time.Hour, "lifetime of the token")
	creator := a.TokenCreatorFlags(cmd)
	return a.Action(cmd, "User", func(ctx context.Context, c *client.Client, t resource.Target) error {
		expires := a.Now().Add(*ttl).UTC().Truncate(time.Second)
		user := t.Parent
		if t.Kind.ListsAcrossParents && user == t.Kind.DefaultParent {
			user = "" // self-service
		}
		in := identityv1.APIToken{Metadata: meta.Metadata{Name: t.Name}, Spec: identityv1.APITokenSpec{ExpiresAt: &expires}}
		if creator.DryRun() && creator.Output.Structured() {
			return cmdutil.Usagef("a token has no manifest, because its secret is shown only at creation; omit -o")
		}
		if creator.DryRun() {
			return creator.Preview(ctx, t, &in)
		}
		created, err := c.CreateToken(ctx, user, &in)
		if err != nil {
			return err
		}
		if creator.Output.Structured() {
			return creator.Output.Print(created)
		}
		a.Notef("token/%s created for %s; it will not be shown again:\n", t.Name, t.Parent)
		_, err = fmt.Fprintln(a.Out, created.Token)
		return err
	})
}

func (a *app) setCommand() *cobra.Command {
	role := a.setUserField(&cobra.Command{
		Use:   "role user/NAME ROLE",
		Short: "Set a user's role",
		Long:  "Set a user's role to view, edit or admin. It applies immediately to existing sessions and tokens.",
	}, []string{"NAME", "ROLE"}, func(args []string) (string, error) { return args[1], nil })

	var fromStdin bool
	password := a.setUserField(&cobra.Command{
		Use:   "password [user/NAME]",
		Short: "Change your password, or set another user's",
		Long: `Without a name, change your own password. With --password-stdin, the first line is the current
password and the second is the new one. Naming a user requires the admin role.

This ends the user's other sessions. API tokens remain valid.`,
		Example: `  freehold set password
  printf %s "$PASSWORD" | freehold set password user/ada --password-stdin`,
	}, []string{"NAME"}, func([]string) (string, error) { return a.newPassword(fromStdin) })
	password.Flags().BoolVar(&fromStdin, "password-stdin", false, "read the password from standard input")
	setNamed := password.RunE
	password.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return a.WithClient(func(ctx context.Context, c *client.Client, _ []string) error {
				return a.changePassword(ctx, c, fromStdin)
			})(cmd, args)
		}
		err := setNamed(cmd, args)
		if client.IsForbidden(err) {
			a.Notef("To change your own password, omit the name.\n")
		}
		return err
	}

	return withSubcommands(&cobra.Command{Use: "set", Short: "Set variables and secrets, a VM's hardware, a Ceph key, or a user's role or password"}, role, password)
}

// changePassword changes the current user's password.
func (a *app) changePassword(ctx context.Context, c *client.Client, fromStdin bool) error {
	current, err := a.ReadPassword(fromStdin, "Current password: ")
	if err != nil {
		return err
	}
	// With fromStdin, ReadPassword returned all of standard input, which holds both passwords.
	current, password, twoLines := strings.Cut(strings.ReplaceAll(current, "\r\n", "\n"), "\n")
	if !fromStdin {
		password, err = a.newPassword(false)
	} else if !twoLines {
		err = errors.New("standard input must have two lines: the current password and the new one")
	}
	if err != nil {
		return err
	}
	if err := c.ChangePassword(ctx, current, password); err != nil {
		return err
	}
	a.Printf("password updated\n")
	return nil
}

// setUserField sets up a command that changes one field of a user's spec. The command has the name
// of that field.
func (a *app) setUserField(cmd *cobra.Command, argNames []string, readValue func(args []string) (string, error)) *cobra.Command {
	cmd.ValidArgsFunction = a.CompleteNames("user", nil)
	cmd.RunE = a.WithClient(func(ctx context.Context, c *client.Client, args []string) error {
		args = cmdutil.TrimKind("user", args, len(argNames))
		if err := cmdutil.ExactArgs(argNames...)(cmd, args); err != nil {
			return err
		}
		value, err := readValue(args)
		if err != nil {
			return err
		}
		patch, err := json.Marshal(map[string]any{"spec": map[string]string{cmd.Name(): value}})
		if err != nil {
			return err
		}
		if _, err := client.Users(c).Patch(ctx, args[0], patch); err != nil {
			return err
		}
		a.Printf("user/%s %s updated\n", args[0], cmd.Name())
		return nil
	})
	return cmd
}
