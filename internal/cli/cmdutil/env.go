// Package cmdutil provides what all CLI commands share: I/O, the server connection, argument
// validation, output formats and error reporting.
package cmdutil

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/config"
)

// Options is the process environment of the CLI. Nil fields default to the real ones.
type Options struct {
	Version  string
	In       io.Reader
	Out, Err io.Writer
	Getenv   func(string) string
	Now      func() time.Time
	// HTTPClient replaces the client that the TLS flags configure.
	HTTPClient *http.Client
	// Ephemeral means that the server exits with this process, so waits cannot be resumed.
	Ephemeral bool
}

// Env is the state of one invocation of the CLI.
type Env struct {
	Options
	// Flags holds the global flags that override the selected context.
	Flags          config.Context
	RequestTimeout time.Duration
	// HideWarnings drops the server's warnings, for a command that only changes its own temporary objects.
	HideWarnings bool

	client *client.Client
	yes    bool // the --yes flag
	// inputConsumed means that standard input was read as a file.
	inputConsumed bool
	// accepted holds the consequences that the user has confirmed.
	accepted map[meta.Consequence]bool
	// rotated maps each fingerprint that a server has replaced to the new one. Handshakes write it concurrently.
	rotated sync.Map
}

// NewEnv applies the defaults to o.
func NewEnv(o Options) *Env {
	o.In = cmp.Or[io.Reader](o.In, os.Stdin)
	o.Out = cmp.Or[io.Writer](o.Out, os.Stdout)
	o.Err = cmp.Or[io.Writer](o.Err, os.Stderr)
	if o.Getenv == nil {
		o.Getenv = os.Getenv
	}
	if o.Now == nil {
		o.Now = time.Now
	}
	return &Env{Options: o, accepted: map[meta.Consequence]bool{}}
}

// AddFlags defines the global flags.
func (e *Env) AddFlags(f *pflag.FlagSet) {
	f.StringVar(&e.Flags.Server, "server", "", "server URL; default: $FREEHOLD_SERVER, then the context's server")
	f.StringVar(&e.Flags.Token, "token", "", "bearer token; default: $FREEHOLD_TOKEN, then the context's token")
	f.StringVar(&e.Flags.Name, "context", "", "context to use; default: $FREEHOLD_CONTEXT, then the current context")
	f.StringVar(&e.Flags.CertificateAuthority, "certificate-authority", "", "PEM file of the CA that signed the server's certificate")
	f.StringVar(&e.Flags.Fingerprint, "fingerprint", "", "trust only the server key with this SHA-256 fingerprint")
	f.DurationVar(&e.RequestTimeout, "request-timeout", 30*time.Second, "timeout of each request")
}

// LoadConfig reads the user's configuration file.
func (e *Env) LoadConfig() (*config.Config, error) {
	file, err := config.Path(e.Getenv)
	if err != nil {
		return nil, err
	}
	return config.Load(file)
}

// EditConfig updates the user's configuration file atomically.
func (e *Env) EditConfig(change func(*config.Config) error) error {
	file, err := config.Path(e.Getenv)
	if err != nil {
		return err
	}
	return config.Edit(file, change)
}

// ErrNoServer means that no flag, environment variable or context selects a server.
var ErrNoServer = errors.New(`no server is configured
  set up this machine:  sudo freehold init
  start a local server: freehold dev
  or log in:            freehold login https://HOST:PORT`)

// Connection returns the server and credentials from the flags, the environment and the context,
// in that order of precedence. A context's token is never paired with another server.
func (e *Env) Connection() (config.Context, error) {
	name := cmp.Or(e.Flags.Name, e.Getenv("FREEHOLD_CONTEXT"))
	server := cmp.Or(e.Flags.Server, e.Getenv("FREEHOLD_SERVER"))
	cfg, err := e.LoadConfig()
	if err != nil {
		if name != "" || server == "" {
			return config.Context{}, err
		}
		cfg = &config.Config{}
	}
	conn, ok := cfg.Get(name)
	if !ok && name != "" {
		return conn, config.NotFound(name)
	}
	matches := func(c config.Context) bool { return sameServer(c.Server, server) }
	if server != "" && !matches(conn) {
		conn = config.Context{Server: server}
		if i := slices.IndexFunc(cfg.Contexts, matches); i >= 0 {
			conn = cfg.Contexts[i]
		}
	}
	if token := cmp.Or(e.Flags.Token, e.Getenv("FREEHOLD_TOKEN")); token != "" {
		conn.Token = token
		conn.User = ""
	}
	if e.Flags.CertificateAuthority != "" {
		conn.CertificateAuthority = e.Flags.CertificateAuthority
		conn.Fingerprint = ""
	}
	conn.Fingerprint = e.CurrentFingerprint(cmp.Or(e.Flags.Fingerprint, conn.Fingerprint))
	if conn.Server == "" {
		return conn, ErrNoServer
	}
	return conn, nil
}

func sameServer(a, b string) bool {
	urlA, errA := client.ParseServer(a)
	urlB, errB := client.ParseServer(b)
	return errA == nil && errB == nil && urlA.String() == urlB.String()
}

// RemoteAccess returns what a command on another machine needs to reach the server. server is the
// URL. trust is empty, or a flag that verifies the server, with a leading space. notes is advice for
// the user, in which noun, such as "host", refers to the other machine.
func (e *Env) RemoteAccess(noun string) (server, trust, notes string, err error) {
	conn, err := e.Connection()
	if err != nil {
		return "", "", "", err
	}
	u, err := client.ParseServer(conn.Server)
	if err != nil {
		return "", "", "", err
	}
	if conn.Fingerprint != "" {
		trust = " --fingerprint " + conn.Fingerprint
	} else if conn.CertificateAuthority != "" {
		trust = " --certificate-authority ca.pem"
		notes = fmt.Sprintf("\nCopy %s to the %s as ca.pem.\n", conn.CertificateAuthority, noun)
	}
	if client.IsLoopback(u.Hostname()) {
		notes += fmt.Sprintf("\n%s is a loopback address. On another host, use an address that it can reach.\n", u)
	}
	return u.String(), trust, notes, nil
}

// Client returns the shared client for [Env.Connection].
func (e *Env) Client() (*client.Client, error) {
	if e.client != nil {
		return e.client, nil
	}
	conn, err := e.Connection()
	if err != nil {
		return nil, err
	}
	e.client, err = e.ClientFor(conn)
	return e.client, err
}

// ClientFor returns a new client for conn.
func (e *Env) ClientFor(conn config.Context) (*client.Client, error) {
	return client.New(client.Config{
		Server: conn.Server, Token: conn.Token, CAFile: conn.CertificateAuthority, Fingerprint: conn.Fingerprint,
		UserAgent: "freehold/" + cmp.Or(e.Version, "dev"), Timeout: e.RequestTimeout, HTTPClient: e.HTTPClient,
		Warn:          e.warn,
		OnKeyRotation: func(fingerprint string) { e.repin(conn, fingerprint) },
	})
}

func (e *Env) warn(text string) {
	if !e.HideWarnings {
		e.Notef("Warning: %s\n", text)
	}
}

// CurrentFingerprint returns the fingerprint that a client of e has pinned in place of the given one, or else that one.
func (e *Env) CurrentFingerprint(fingerprint string) string {
	if current, ok := e.rotated.Load(fingerprint); ok {
		return current.(string)
	}
	return fingerprint
}

// repin replaces the fingerprint of conn in the user's contexts, after the server has rotated its key.
func (e *Env) repin(conn config.Context, fingerprint string) {
	e.Notef("The key of %s was rotated. Its new fingerprint is %s\n", conn.Server, fingerprint)
	e.rotated.Store(conn.Fingerprint, fingerprint)
	isStale := func(c config.Context) bool {
		return sameServer(c.Server, conn.Server) && c.Fingerprint == conn.Fingerprint
	}
	if cfg, err := e.LoadConfig(); err != nil || !slices.ContainsFunc(cfg.Contexts, isStale) {
		return // the fingerprint came from a flag
	}
	err := e.EditConfig(func(cfg *config.Config) error {
		for i, c := range cfg.Contexts {
			if isStale(c) {
				cfg.Contexts[i].Fingerprint = fingerprint
			}
		}
		return nil
	})
	if err != nil {
		e.Notef("Warning: the old key stays trusted, because the new fingerprint cannot be saved: %v\n", err)
	}
}

// WithClient adapts run to [cobra.Command.RunE].
func (e *Env) WithClient(run func(ctx context.Context, c *client.Client, args []string) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		c, err := e.Client()
		if err != nil {
			return err
		}
		return run(cmd.Context(), c, args)
	}
}

// Printf writes to standard output and ignores errors.
func (e *Env) Printf(format string, args ...any) { _, _ = fmt.Fprintf(e.Out, format, args...) }

// Notef writes to standard error and ignores errors.
func (e *Env) Notef(format string, args ...any) { _, _ = fmt.Fprintf(e.Err, format, args...) }

// RetryWarner returns a function that warns about a retried error, unless it repeats the last one.
func (e *Env) RetryWarner() func(error) {
	last := ""
	return func(err error) {
		if err.Error() != last {
			last = err.Error()
			e.Notef("Warning: %v; retrying\n", err)
		}
	}
}

// ReadFile reads a file, or standard input for "-", and returns a name for it to use in messages.
// It fails if the input exceeds limit bytes.
func (e *Env) ReadFile(file string, limit int64) (name string, data []byte, err error) {
	in, name := e.In, "standard input"
	if file == "-" {
		e.inputConsumed = true
	} else {
		f, err := os.Open(file)
		if err != nil {
			return "", nil, err
		}
		defer func() { _ = f.Close() }()
		in, name = f, file
	}
	data, err = io.ReadAll(io.LimitReader(in, limit+1))
	if int64(len(data)) > limit {
		err = fmt.Errorf("%s exceeds the limit of %d bytes", name, limit)
	}
	return name, data, err
}

// WithTimeout is like [context.WithTimeout], with a cause that wraps [ErrTimeout].
func WithTimeout(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(ctx, d, fmt.Errorf("%w after %s", ErrTimeout, d))
}

// Sleep waits for d. If ctx ends first, it returns the cause.
func Sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-time.After(d):
		return nil
	}
}
