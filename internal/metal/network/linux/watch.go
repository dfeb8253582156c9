package linux

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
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

// subscribe opens a netlink socket that receives the namespace's events of the given groups.
func (n *namespace) subscribe(family int, groups uint32) (*nl.Conn, error) {
	return nl.Dial(family, &nl.Config{NetNS: n.fd, Groups: groups})
}

// receive calls notify after each relevant event until ctx is done, and then closes events.
func receive(ctx context.Context, events *nl.Conn, relevant func(nl.Message) bool, notify func()) error {
	defer func() { _ = events.Close() }()
	stop := context.AfterFunc(ctx, func() { _ = events.SetReadDeadline(time.Now()) })
	defer stop()
	for ctx.Err() == nil {
		messages, err := events.Receive()
		lostEvents := errors.Is(err, unix.ENOBUFS)
		if err != nil && !lostEvents && ctx.Err() == nil {
			return fmt.Errorf("receive netlink events: %w", err)
		}
		if lostEvents || slices.ContainsFunc(messages, relevant) {
			notify()
		}
	}
	return nil
}

func anyEvent(nl.Message) bool { return true }

// signal wakes the receiver of c, which has a buffer of one, without blocking.
func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// watchTables calls restore once at the start and again after any table changes, until ctx is done.
// It calls failed after each error of restore.
func (n *namespace) watchTables(ctx context.Context, log *slog.Logger, restore func() error, failed func()) error {
	events, err := n.subscribe(unix.NETLINK_NETFILTER, 1<<(unix.NFNLGRP_NFTABLES-1))
	if err != nil {
		return fmt.Errorf("watch nftables: %w", err)
	}
	changed := make(chan struct{}, 1)
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return receive(ctx, events, anyEvent, func() { signal(changed) }) })
	group.Go(func() error {
		for ctx.Err() == nil {
			var retry <-chan time.Time
			if err := restore(); err != nil {
				failed()
				log.Error("failed to restore an nftables table; VM traffic may be blocked", "error", err)
				retry = time.After(restoreRetry)
			}
			// Without jitter, daemons that share a host could keep writing at the same moment, and each
			// concurrent write causes another rewrite.
			rested := time.After(restorePause + rand.N(restorePause))
			select {
			case <-changed:
				select {
				case <-rested:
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

const guestTableName = "freehold"

// guestTable maintains the table in a VM's namespace.
type guestTable struct {
	ns *namespace
	// close stops watching the table.
	close func()
	// meshNAT is set while the guest lacks its mesh address.
	meshNAT atomic.Bool

	mu      sync.Mutex
	rules   *guestRules
	applied *appliedTable
}

func watchGuestTable(ns *namespace, log *slog.Logger, failed func()) *guestTable {
	ctx, cancel := context.WithCancel(context.Background())
	var watcher sync.WaitGroup
	t := &guestTable{ns: ns, close: func() {
		cancel()
		watcher.Wait()
	}}
	t.meshNAT.Store(ns.hasMeshNAT())
	watcher.Go(func() {
		if err := ns.watchTables(ctx, log, func() error { return t.ensure(nil) }, failed); err != nil {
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
		t.rules.MeshNAT = t.meshNAT.Load() && t.rules.Spec.MeshIPv4.IsValid()
		t.applied, err = t.ns.ensureTable(guestTableName, t.applied, digest(t.rules), t.rules.build)
	}
	return err
}
