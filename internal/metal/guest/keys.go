package guest

import (
	"context"
	_ "embed"
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"freehold.dev/freehold/internal/metal/network"
	"freehold.dev/freehold/internal/metal/vm"
)

//go:embed keys.sh
var keysScript string

//go:embed sshd.sh
var sshdScript string

const (
	sessionKeysPath = "/v1/session_keys"
	// SessionKeySuffix ends the line of every session key, so that a leftover one can be recognized.
	SessionKeySuffix = " freehold-console"
	// sessionUser is the account that session keys log in to.
	sessionUser = "root"
	// execPollInterval is how often to ask the agent whether the script has exited.
	execPollInterval = 50 * time.Millisecond
)

// keyScript returns the shell script that installs the keys of d. See keys.sh.
func keyScript(d vm.GuestData, booting bool) string {
	encode := func(keys []string) string {
		return base64.StdEncoding.EncodeToString([]byte(strings.Join(keys, "\n") + "\n"))
	}
	return fmt.Sprintf("#!/bin/sh\nvm=%s.%s generation=%d booting=%t routed=%t\nkeys=%s\nformer=%s\n%s",
		d.ID, d.RecordUID, d.SSHKeysGeneration, booting, !d.NoRoutedNIC, encode(d.SSHKeys), encode(d.FormerSSHKeys), keysScript)
}

// keyRun is a run of the key script that is not known to have exited. It is kept across calls to
// InstallKeys, because the script can take longer than their timeout.
type keyRun struct{ pid, generation int64 }

// InstallKeys implements [vm.Guest].
func (g *Guests) InstallKeys(ctx context.Context, d vm.GuestData) bool {
	g.Update(d)
	installed := func(m *machine) bool { return m.installedKeys() >= d.SSHKeysGeneration }
	if g.InstalledKeys(d.ID) >= d.SSHKeysGeneration {
		return true
	}
	err := g.withAgent(ctx, d, func(m *machine, a *agent) error { return g.runKeyScript(ctx, m, a) })
	if err != nil && ctx.Err() == nil && !notRunning(err) {
		g.cfg.Logger.WarnContext(ctx, "guest agent failed to install SSH keys", slog.String("vm", d.ID), slog.Any("error", err))
	}
	return !notRunning(err) && g.await(ctx, d.ID, installed)
}

// InstalledKeys implements [vm.Guest].
func (g *Guests) InstalledKeys(id string) int64 {
	g.mu.Lock()
	defer g.mu.Unlock()
	if m, ok := g.vms[id]; ok {
		return m.installedKeys()
	}
	return 0
}

// installedKeys returns the generation of SSH keys that the guest is known to have. It ignores the
// guest's own report while a script for an older generation runs, which could restore older keys.
func (m *machine) installedKeys() int64 {
	if m.keyRun != nil && m.keyRun.generation < m.reportedKeys {
		return m.scriptedKeys
	}
	return max(m.scriptedKeys, m.reportedKeys)
}

// reportKeys records that the guest installed a generation of keys by itself.
func (g *Guests) reportKeys(id string, m *machine, generation int64) {
	g.mu.Lock()
	advanced := generation > m.reportedKeys
	if advanced {
		m.reportedKeys = generation
		m.wake()
	}
	g.mu.Unlock()
	if advanced {
		g.cfg.Wake(id)
	}
}

// runKeyScript runs the script for the latest keys, unless an earlier run installs them.
func (g *Guests) runKeyScript(ctx context.Context, m *machine, a *agent) error {
	if err := g.finishKeyScript(ctx, m, a); err != nil {
		return err
	}
	g.mu.Lock()
	d := *m.data
	installed := m.scriptedKeys
	g.mu.Unlock()
	if installed >= d.SSHKeysGeneration {
		return nil
	}
	var started struct{ PID int64 }
	script := []byte(keyScript(d, false))
	if err := a.call("guest-exec", arguments{"path": "/bin/sh", "input-data": script, "capture-output": true}, &started); err != nil {
		return fmt.Errorf("start the key script: %w", err)
	}
	g.mu.Lock()
	m.keyRun = &keyRun{pid: started.PID, generation: d.SSHKeysGeneration}
	g.mu.Unlock()
	return g.finishKeyScript(ctx, m, a)
}

// finishKeyScript waits for the script to exit, if it is running, and records the result.
func (g *Guests) finishKeyScript(ctx context.Context, m *machine, a *agent) error {
	run := m.keyRun
	if run == nil {
		return nil
	}
	var status struct {
		Exited   bool
		ExitCode *int   // nil after a signal
		Stderr   []byte `json:"err-data"`
	}
	err := a.call("guest-exec-status", arguments{"pid": run.pid}, &status)
	for err == nil && !status.Exited {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(execPollInterval):
		}
		err = a.call("guest-exec-status", arguments{"pid": run.pid}, &status)
	}
	if isConnError(err) {
		return err
	}
	if err == nil && (status.ExitCode == nil || *status.ExitCode != 0) {
		const maxTailBytes = 500
		tail := status.Stderr[max(0, len(status.Stderr)-maxTailBytes):]
		err = fmt.Errorf("the script failed: %q", tail)
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	m.keyRun = nil
	// The script may have overwritten newer keys that the guest had installed by itself.
	m.reportedKeys = min(m.reportedKeys, run.generation)
	if err == nil {
		m.scriptedKeys = run.generation
	}
	m.wake()
	return err
}

// sshdHook returns the shell script that makes the guest accept offered session keys. See sshd.sh.
func sshdHook(d vm.GuestData) string {
	gateway := network.PrivateIPv4.Addr().Next()
	return fmt.Sprintf("#!/bin/sh\nrouted=%t host=%s url=http://%s%s\n%s", !d.NoRoutedNIC, gateway, network.MetadataIPv4, sessionKeysPath, sshdScript)
}

// OfferSessionKey serves a key for root to the guest's SSH server until withdraw is called. It does not
// contact the guest, and leaves nothing there.
func (g *Guests) OfferSessionKey(id, key string) (withdraw func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	m := g.machine(id)
	m.offeredKeys = append(m.offeredKeys, key)
	return func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		m.offeredKeys = slices.DeleteFunc(m.offeredKeys, func(k string) bool { return k == key })
	}
}

// SetSessionKeys replaces root's temporary SSH keys, which must end in SessionKeySuffix, and reports
// whether the guest received them. They are not persisted. Before the VM's first Update, it returns
// false and only keeps the keys for the metadata service to serve later.
func (g *Guests) SetSessionKeys(ctx context.Context, id string, keys []string) bool {
	g.mu.Lock()
	m := g.machine(id)
	m.sessionKeys = slices.Clone(keys)
	m.updateETag()
	d := m.data
	g.mu.Unlock()
	if d == nil {
		return false
	}
	err := g.withAgent(ctx, *d, func(m *machine, a *agent) error {
		// Wait for the key script first. The agent rewrites the whole authorized_keys file, and could
		// otherwise restore a key that the script has just removed.
		err := g.finishKeyScript(ctx, m, a)
		if m.keyRun != nil { // the script may still be running
			return err
		}
		return a.setSessionKeys(keys)
	})
	if err == nil {
		return true
	}
	// Without the agent, a running guest can still read the keys from the metadata service.
	return !notRunning(err) && g.await(ctx, id, (*machine).upToDate)
}

// setSessionKeys adds keys to root's authorized keys and removes all other session keys.
func (a *agent) setSessionKeys(keys []string) error {
	if len(keys) > 0 {
		if err := a.call("guest-ssh-add-authorized-keys", arguments{"username": sessionUser, "keys": keys}, &struct{}{}); err != nil {
			return fmt.Errorf("add session keys: %w", err)
		}
	}
	var listed struct{ Keys []string }
	err := a.call("guest-ssh-get-authorized-keys", arguments{"username": sessionUser}, &listed)
	if refused := new(agentError); errors.As(err, &refused) && strings.Contains(refused.Desc, "No such file") {
		return nil
	}
	stale := slices.DeleteFunc(listed.Keys, func(key string) bool {
		return !strings.HasSuffix(key, SessionKeySuffix) || slices.Contains(keys, key)
	})
	if err != nil || len(stale) == 0 {
		return err
	}
	return a.call("guest-ssh-remove-authorized-keys", arguments{"username": sessionUser, "keys": stale}, &struct{}{})
}
