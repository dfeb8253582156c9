package linux

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"time"

	nl "github.com/mdlayher/netlink"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"
)

const (
	// restorePause is the minimum time between checks of a table.
	restorePause = 100 * time.Millisecond
	restoreRetry = 2 * time.Second
)

// Run restores the host's table whenever another process changes it, until ctx is done.
func (n *Network) Run(ctx context.Context) error {
	return n.host.watchTables(ctx, n.Log, n.shared.restoreTable)
}

// watchTables calls restore once at the start and again after any table changes, until ctx is done.
func (n *namespace) watchTables(ctx context.Context, log *slog.Logger, restore func() error) error {
	events, err := nl.Dial(unix.NETLINK_NETFILTER, &nl.Config{NetNS: n.fd, Groups: 1 << (unix.NFNLGRP_NFTABLES - 1)})
	if err != nil {
		return fmt.Errorf("watch nftables: %w", err)
	}
	changed := make(chan struct{}, 1)
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error {
		for ctx.Err() == nil {
			// ENOBUFS means that events were lost. That is harmless: it triggers a check, as any event
			// does.
			if _, err := events.Receive(); err != nil && !errors.Is(err, unix.ENOBUFS) && ctx.Err() == nil {
				return fmt.Errorf("watch nftables: %w", err)
			}
			select {
			case changed <- struct{}{}:
			default:
			}
		}
		return nil
	})
	group.Go(func() error {
		defer func() { _ = events.Close() }()
		for ctx.Err() == nil {
			var retry <-chan time.Time
			if err := restore(); err != nil {
				log.Error("failed to restore an nftables table; VM traffic may be blocked", "error", err)
				retry = time.After(restoreRetry)
			}
			// Without jitter, daemons that share a host could keep writing at the same moment, and each
			// concurrent write causes another rewrite.
			pause := time.After(restorePause + rand.N(restorePause))
			select {
			case <-changed:
				select {
				case <-pause:
				case <-ctx.Done():
				}
			case <-retry:
			case <-ctx.Done():
			}
		}
		return nil
	})
	return group.Wait()
}

// restoreTable rewrites the host's table if it is in use and has changed.
func (s *shared) restoreTable() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.inUse {
		return nil
	}
	return s.ensureTable()
}

// guestTable maintains the table in a VM's namespace.
type guestTable struct {
	ns *namespace
	// close stops watching the table.
	close func()

	mu      sync.Mutex
	rules   *guestRules
	applied *appliedTable
}

func watchGuestTable(ns *namespace, log *slog.Logger) *guestTable {
	ctx, cancel := context.WithCancel(context.Background())
	var watcher sync.WaitGroup
	t := &guestTable{ns: ns, close: func() {
		cancel()
		watcher.Wait()
	}}
	watcher.Go(func() {
		if err := ns.watchTables(ctx, log, func() error { return t.ensure(nil) }); err != nil {
			log.Error("failed to watch a VM's nftables table; only the periodic check will restore it", "error", err)
		}
	})
	return t
}

// ensure installs rules or, if they are nil, the previous ones.
func (t *guestTable) ensure(rules *guestRules) (err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if rules != nil {
		t.rules = rules
	}
	if t.rules != nil {
		t.applied, err = t.ns.ensureTable("freehold", t.applied, digest(t.rules), t.rules.build)
	}
	return err
}
