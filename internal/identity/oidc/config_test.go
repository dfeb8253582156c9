package oidc

import (
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"freehold.dev/freehold/internal/kernel/settings"
)

func TestInvalidSettingsNameTheFlag(t *testing.T) {
	empty := filepath.Join(t.TempDir(), "empty")
	if err := os.WriteFile(empty, []byte("\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	for want, edit := range map[string]func(*Config){
		"requires --oidc-issuer":                            func(c *Config) { c.Issuer = "" },
		"requires --oidc-roles":                             func(c *Config) { c.Roles = nil },
		`--oidc-issuer: "id.example" is not of the form`:    func(c *Config) { c.Issuer = "id.example" },
		`--oidc-issuer: "http://id.example" must use https`: func(c *Config) { c.Issuer = "http://id.example" },
		"as in https://cloud.example/ui/sso/callback":       func(c *Config) { c.RedirectURL = "https://cloud.example/callback" },
		`--oidc-roles: "ops" is not`:                        func(c *Config) { c.Roles = settings.List{"ops"} },
		`--oidc-roles: "admin" is not`:                      func(c *Config) { c.Roles = settings.List{"admin"} },
		`--oidc-roles: "=admin" is not`:                     func(c *Config) { c.Roles = settings.List{"=admin"} },
		`--oidc-roles: "ops=root" is not`:                   func(c *Config) { c.Roles = settings.List{"ops=root"} },
		"omit the flag for a public client":                 func(c *Config) { c.ClientSecretFile = empty },
		"--oidc-client-secret-file: open":                   func(c *Config) { c.ClientSecretFile = empty + "x" },
		"combined with FREEHOLD_OIDC_CLIENT_SECRET":         func(c *Config) { c.ClientSecretFile, c.ClientSecret = empty, "x" },
		"contains no PEM certificate":                       func(c *Config) { c.CA = empty },
	} {
		c := Config{Issuer: "https://id.example", ClientID: "id", RedirectURL: "http://[::1]:8080" + CallbackPath, Roles: settings.List{"ops=admin"}}
		edit(&c)
		if _, err := New(c, nil, slog.New(slog.DiscardHandler), time.Now); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestSettingsFromEnvironment(t *testing.T) {
	t.Setenv("TEST_OIDC_ROLES", `ops=admin,"cn=dev,ou=groups=edit"`)
	t.Setenv("TEST_OIDC_SCOPES", "")
	t.Setenv("TEST_OIDC_CLIENT_SECRET", "secret")
	var c Config
	err := settings.Load(&cobra.Command{}, "TEST_", &c)
	if err != nil || !slices.Equal(c.Roles, settings.List{"ops=admin", "cn=dev,ou=groups=edit"}) || len(c.Scopes) > 0 || c.ClientSecret != "secret" {
		t.Errorf("got %+v, %v", c, err)
	}
}
