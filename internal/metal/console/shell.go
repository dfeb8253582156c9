package console

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/crypto/ssh"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/guest"
	"freehold.dev/freehold/internal/metal/token"
	"freehold.dev/freehold/internal/metal/vm"
)

const (
	sshPort = 22
	// loginRetryInterval allows for a guest that is booting.
	loginRetryInterval = 250 * time.Millisecond
	// rejectedRetryInterval lets the penalty for a failed login expire. Since version 9.8, OpenSSH adds
	// these up by default, and then refuses all connections from the address.
	rejectedRetryInterval = 5 * time.Second
	// keyTimeout is how long to wait for a guest to acknowledge a key change. A timeout is not an
	// error: login retries until an added key works, and the sweep repeats an unconfirmed removal.
	keyTimeout = 2 * time.Second
	sweepEvery = time.Minute
	// revokeTimeout is when to stop trying to revoke a key. The private key is long gone by then.
	revokeTimeout = 24 * time.Hour
	// sessionsPrefix names the blobs that mark VMs whose guests may still have a session key.
	sessionsPrefix = "metal/session-keys/"
)

// openShell logs in as root and returns a handler that serves the shell.
func (b *Broker) openShell(ctx context.Context, r *vm.Record, g token.Grant) (http.Handler, error) {
	if r.Status.State != metalv1.StateRunning {
		return nil, &vm.RejectedError{Err: vm.ErrConflict, Message: "cannot open a shell: the virtual machine is not running"}
	}
	if vm.DevicesOf(r).RoutedNIC == metalv1.NICNone {
		const message = "cannot open a shell: the virtual machine has no routed interface; use ssh with its address on the LAN, or its serial or graphical console"
		return nil, &vm.RejectedError{Err: vm.ErrConflict, Message: message}
	}
	loginCtx, cancel := context.WithTimeout(ctx, b.cfg.LoginTimeout)
	defer cancel()
	client, err := b.login(loginCtx, r)
	if err != nil {
		return nil, err
	}
	stopTimeout := context.AfterFunc(loginCtx, func() { _ = client.Close() })
	start := startShell
	if g.Mode == metalv1.ConsoleExec {
		start = startProxy
	}
	shell, err := start(client)
	interrupted := !stopTimeout()
	if interrupted || err != nil {
		_ = client.Close()
		return nil, rest.Unavailable("the guest's SSH server failed to start a shell")
	}
	return b.handler(g, b.whileRunning(shell, r, client)), nil
}

// login connects with a one-time key, which it revokes afterward. A guest that cloud-init has prepared
// fetches the key by itself. In any other, the key is installed once it has been rejected.
func (b *Broker) login(ctx context.Context, r *vm.Record) (*ssh.Client, error) {
	signer, line, err := sessionKey()
	if err != nil {
		return nil, err
	}
	defer b.cfg.Keys.OfferSessionKey(r.Name, line)()
	offers := 0
	offerKey := ssh.PublicKeysCallback(func() ([]ssh.Signer, error) {
		offers++
		if offers == 1 {
			return []ssh.Signer{signer}, nil
		}
		return []ssh.Signer{signer}, b.sessions.add(ctx, r.Name, line)
	})
	defer func() {
		if offers > 1 && b.track() {
			go func() {
				defer b.running.Done()
				b.sessions.remove(r.Name, line, b.cfg.Logger)
			}()
		}
	}()
	config := &ssh.ClientConfig{
		// Retry within the connection, because OpenSSH blocks an address whose connections fail to log in.
		User: "root", Auth: []ssh.AuthMethod{ssh.RetryableAuthMethod(offerKey, 2)},
		// The connection uses the VM's private link, so no other host can be at the far end.
		HostKeyCallback: ssh.InsecureIgnoreHostKey(),
	}
	for {
		earlierOffers := offers
		client, err := b.connect(ctx, r.Spec.Slot, config)
		if err == nil {
			return client, nil
		}
		delay := loginRetryInterval
		if offers > earlierOffers {
			delay = rejectedRetryInterval
		}
		select {
		case <-time.After(delay):
			continue
		case <-ctx.Done():
		}
		b.cfg.Logger.Info("SSH login to guest failed", slog.String("vm", r.Name), slog.String("request_id", rest.RequestID(ctx)), slog.String("error", reason(err)))
		if offers <= 1 {
			return nil, rest.Unavailable("SSH login failed: the guest is still booting, or no SSH server answers on its port 22")
		}
		return nil, rest.Unavailable("SSH login failed: the guest rejected the key; it must permit root logins with keys, " +
			"and run cloud-init with vendor data or the QEMU guest agent")
	}
}

func (b *Broker) connect(ctx context.Context, slot int, config *ssh.ClientConfig) (*ssh.Client, error) {
	conn, err := b.cfg.Dial(ctx, slot, sshPort)
	if err != nil {
		return nil, fmt.Errorf("connect to the guest's SSH port: %w", err)
	}
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	c, channels, requests, err := ssh.NewClientConn(conn, "guest", config)
	if err != nil {
		_ = conn.Close()
		return nil, fmt.Errorf("log in as %s: %w", config.User, err)
	}
	return ssh.NewClient(c, channels, requests), nil
}

// sessionKey generates a one-time key, and returns its signer and its authorized_keys line.
func sessionKey() (ssh.Signer, string, error) {
	_, private, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return nil, "", fmt.Errorf("generate session key: %w", err)
	}
	signer, err := ssh.NewSignerFromKey(private)
	if err != nil {
		return nil, "", fmt.Errorf("create signer for session key: %w", err)
	}
	publicKey := string(ssh.MarshalAuthorizedKey(signer.PublicKey()))
	return signer, strings.TrimSpace(publicKey) + guest.SessionKeySuffix, nil
}

func startShell(client *ssh.Client) (session, error) {
	sh, err := client.NewSession()
	if err != nil {
		return session{}, fmt.Errorf("open SSH session: %w", err)
	}
	in, err := sh.StdinPipe()
	if err != nil {
		return session{}, fmt.Errorf("open shell input: %w", err)
	}
	out, err := sh.StdoutPipe()
	if err != nil {
		return session{}, fmt.Errorf("open shell output: %w", err)
	}
	const rows, columns = 24, 80
	if err := sh.RequestPty("xterm-256color", rows, columns, ssh.TerminalModes{}); err != nil {
		return session{}, fmt.Errorf("request a terminal: %w", err)
	}
	if err := sh.Shell(); err != nil {
		return session{}, fmt.Errorf("start shell: %w", err)
	}
	return session{
		output: func(ctx context.Context, s *socket) error {
			// Unblock reads from the guest when the viewer disconnects.
			defer context.AfterFunc(ctx, func() { _ = client.Close() })()
			return relay(ctx, out, s)
		},
		input: func(_ context.Context, data []byte) error {
			_, err := in.Write(data)
			return err
		},
		resize: func(to terminalSize) error { return sh.WindowChange(to.Rows, to.Cols) },
		close:  func() { _ = client.Close() },
	}, nil
}

// relay copies shell output to the viewer. A slow viewer slows only its own shell.
func relay(ctx context.Context, out io.Reader, s *socket) error {
	buf := make([]byte, chunkSize)
	for {
		n, err := out.Read(buf)
		if n > 0 {
			if err := s.send(ctx, buf[:n]); err != nil {
				return err
			}
		}
		if err != nil {
			if ctx.Err() != nil {
				return ctx.Err()
			}
			return errEnded
		}
	}
}

// keyTracker tracks the one-time keys of logins in progress. The keys are kept in memory; the store
// records only which guests may have one, so that they can be revoked after a crash.
type keyTracker struct {
	store  store.Store
	guests SessionKeys

	mu   sync.Mutex
	open map[string]*guestKeys
}

// guestKeys holds one guest's session keys. mu is held while they are pushed to the guest.
type guestKeys struct {
	mu   sync.Mutex
	keys []string
}

func (s *keyTracker) of(id string) *guestKeys {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.open[id] == nil {
		s.open[id] = &guestKeys{}
	}
	return s.open[id]
}

// push replaces the guest's session keys and reports whether it acknowledged them.
func (s *keyTracker) push(ctx context.Context, id string, g *guestKeys) bool {
	ctx, cancel := context.WithTimeout(ctx, keyTimeout)
	defer cancel()
	return s.guests.SetSessionKeys(ctx, id, slices.Clone(g.keys))
}

func (s *keyTracker) add(ctx context.Context, id, key string) error {
	g := s.of(id)
	g.mu.Lock()
	defer g.mu.Unlock()
	err := s.store.Update(ctx, func(tx store.Tx) error { return tx.PutBlob(sessionsPrefix+id, []byte("1")) })
	if err != nil {
		return fmt.Errorf("store session key marker: %w", err)
	}
	if !slices.Contains(g.keys, key) {
		g.keys = append(g.keys, key)
	}
	s.push(ctx, id, g)
	return nil
}

// remove revokes a key, even if its request was canceled.
func (s *keyTracker) remove(id, key string, log *slog.Logger) {
	ctx := context.Background()
	g := s.of(id)
	g.mu.Lock()
	defer g.mu.Unlock()
	g.keys = slices.DeleteFunc(g.keys, func(k string) bool { return k == key })
	if s.push(ctx, id, g) && len(g.keys) == 0 {
		if err := s.clearMarker(ctx, id); err != nil {
			log.Warn("failed to clear session key marker", slog.String("vm", id), slog.Any("error", err))
		}
	}
}

func (s *keyTracker) clearMarker(ctx context.Context, id string) error {
	return s.store.Update(ctx, func(tx store.Tx) error { return tx.DeleteBlob(sessionsPrefix + id) })
}

// sweep periodically revokes leftover keys until ctx is done.
func (s *keyTracker) sweep(ctx context.Context, log *slog.Logger) {
	tick := time.NewTicker(sweepEvery)
	defer tick.Stop()
	for {
		if err := s.sweepOnce(ctx); err != nil && ctx.Err() == nil {
			log.Warn("failed to revoke leftover session keys", slog.Any("error", err))
		}
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
	}
}

func (s *keyTracker) sweepOnce(ctx context.Context) error {
	var marks []store.BlobInfo
	err := s.store.View(ctx, func(r store.Reader) (err error) {
		marks, err = r.Blobs(sessionsPrefix)
		return err
	})
	if err != nil {
		return fmt.Errorf("list session key markers: %w", err)
	}
	for _, mark := range marks {
		id := strings.TrimPrefix(mark.Name, sessionsPrefix)
		done, err := s.sweepOne(ctx, id, mark.CreatedAt)
		if err != nil {
			return err
		}
		if done {
			if err := s.clearMarker(ctx, id); err != nil {
				return fmt.Errorf("clear session key marker of %s: %w", id, err)
			}
		}
	}
	return nil
}

// sweepOne revokes a VM's leftover keys and reports whether its marker can be cleared.
func (s *keyTracker) sweepOne(ctx context.Context, id string, since time.Time) (bool, error) {
	g := s.of(id)
	g.mu.Lock()
	defer g.mu.Unlock()
	if len(g.keys) > 0 {
		return false, nil
	}
	_, err := vm.Load(ctx, s.store, id)
	if errors.Is(err, vm.ErrNotFound) {
		return true, nil
	}
	if err != nil {
		return false, fmt.Errorf("load VM %s: %w", id, err)
	}
	return s.push(ctx, id, g) || time.Since(since) > revokeTimeout, nil
}
