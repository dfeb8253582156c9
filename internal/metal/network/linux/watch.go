package linux

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	nl "github.com/mdlayher/netlink"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"
)

const (
	// restorePause is the minimum time between checks of the host's table.
	restorePause = 100 * time.Millisecond
	restoreRetry = 2 * time.Second
)

// Run restores the host's table whenever another process changes it, until ctx is done.
func (n *Network) Run(ctx context.Context) error {
	events, err := nl.Dial(unix.NETLINK_NETFILTER, &nl.Config{NetNS: n.host.fd, Groups: 1 << (unix.NFNLGRP_NFTABLES - 1)})
	if err != nil {
		return fmt.Errorf("watch nftables: %w", err)
	}
	changed := make(chan struct{}, 1)
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error {
		for ctx.Err() == nil {
			// ENOBUFS means that events were lost. Their content does not matter.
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
			if err := n.shared.restoreTable(); err != nil {
				n.Log.Error("failed to restore the host's nftables table; VM traffic may be blocked", "error", err)
				retry = time.After(restoreRetry)
			}
			// The jitter keeps daemons that share a host from disturbing each other's writes forever.
			pause := time.After(restorePause + rand.N(restorePause))
			select {
			case <-changed:
				<-pause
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
