//go:build integration && soak

//soak:part ceph

package ceph_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/ceph/cluster"
	"freehold.dev/freehold/internal/testkit/wait"
)

// managed is a cluster with a manager that has only [ceph.AdminCaps].
type managed struct {
	*cluster.Cluster
	t     *testing.T
	admin ceph.Client
}

var (
	ownDisk   = ceph.Ref{Namespace: "vm.own", Image: "disk"}
	otherDisk = ceph.Ref{Namespace: "vm.other", Image: "disk"}
	baseImage = ceph.Ref{Namespace: "image.x", Image: "base"}
)

func (m *managed) must(err error) {
	m.t.Helper()
	if err != nil {
		m.t.Fatal(err)
	}
}

func (m *managed) root(args ...string) string {
	m.t.Helper()
	out, err := m.Ceph(m.t.Context(), args...)
	m.must(err)
	return out
}

// command returns one of Ceph's commands with the credentials of client.
func (m *managed) command(client ceph.Client, program string, args ...string) *exec.Cmd {
	conf := filepath.Join(m.t.TempDir(), "ceph.conf")
	m.must(os.WriteFile(conf, client.Config(), 0o600))
	return exec.CommandContext(m.t.Context(), program, append(args, "--conf", conf, "--id", client.User)...)
}

func TestAdministration(t *testing.T) {
	c, err := cluster.Start(t.Context(), cluster.Options{Dir: t.TempDir()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.Stop)
	m, ctx := &managed{Cluster: c, t: t, admin: c.Client()}, t.Context()
	m.root(append([]string{"auth", "get-or-create", "client.least"}, ceph.AdminCaps(cluster.Pool)...)...)
	m.admin.User = "least"
	m.admin.Key = m.root("auth", "get-key", "client.least")
	for _, r := range []ceph.Ref{ownDisk, ownDisk, otherDisk, baseImage} {
		m.must(m.admin.EnsureNamespace(ctx, r.Namespace))
	}
	m.must(m.admin.Create(ctx, otherDisk, 1<<20))
	m.must(m.admin.Create(ctx, baseImage, 8<<20))
	m.must(m.admin.CreateSnapshot(ctx, baseImage.At("base")))

	host := m.admin
	host.User = "host"
	host.Key, err = m.admin.EnsureUser(ctx, host.User, ceph.Access{Namespace: ownDisk.Namespace, ReadPrefix: "image.", From: netip.MustParseAddr("127.0.0.1")})
	m.must(err)
	m.must(host.Clone(ctx, baseImage.At("base"), ownDisk))
	m.checkConfined(host)
	m.checkFailures()
	m.checkObjects(host)
	m.checkErasure(host)
	m.checkFull()

	users, err := m.admin.Users(ctx)
	if want := []ceph.User{{Name: "host", Namespace: ownDisk.Namespace, Digest: ceph.KeyDigest(host.Key), From: host.LocalAddress()}}; !slices.Equal(users, want) {
		t.Errorf("got the users %v and the error %v, want %v", users, err, want)
	}
	m.must(errors.Join(m.admin.RemoveUser(ctx, host.User), m.admin.RemoveUser(ctx, host.User)))
	if _, err := host.Namespaces(ctx); !errors.Is(err, ceph.ErrDenied) {
		t.Errorf("a removed user gets %v", err)
	}
}

func (m *managed) checkObjects(host ceph.Client) {
	ctx, namespace := m.t.Context(), ownDisk.Namespace
	for _, data := range [][]byte{bytes.Repeat([]byte("large"), 2<<20), []byte("small")} {
		m.must(host.PutObject(ctx, namespace, "object", data))
		if got, err := host.GetObject(ctx, namespace, "object"); !bytes.Equal(got, data) {
			m.t.Errorf("got %d bytes and the error %v, want %d bytes", len(got), err, len(data))
		}
	}
	// The first write of an earlier client arrives late.
	version := fmt.Sprintf("%020d.%020d", 1, time.Now().UnixNano())
	m.must(m.command(host, "rados", "--pool", host.Pool, "--namespace", namespace, "setomapval", "object", version, "late").Run())
	if got, err := host.GetObject(ctx, namespace, "object"); string(got) != "small" {
		m.t.Errorf("after a late write, got %q and the error %v", got, err)
	}
	m.must(m.admin.Block(ctx, host.LocalAddress()))
	if _, err := host.GetObject(ctx, namespace, "object"); !errors.Is(err, ceph.ErrBlocked) {
		m.t.Errorf("a blocked host gets %v from rados", err)
	}
	if _, err := host.List(ctx, namespace); !errors.Is(err, ceph.ErrBlocked) {
		m.t.Errorf("a blocked host gets %v from rbd", err)
	}
	m.must(errors.Join(m.admin.Unblock(ctx, host.LocalAddress()), m.admin.Unblock(ctx, netip.IPv4Unspecified())))
	if _, err := m.admin.GetObject(ctx, namespace, "object"); err != nil {
		m.t.Fatal(err)
	}
	m.must(errors.Join(m.admin.RemoveObject(ctx, namespace, "object"), m.admin.RemoveObject(ctx, namespace, "object")))
	if _, err := host.GetObject(ctx, namespace, "object"); !errors.Is(err, ceph.ErrNotFound) {
		m.t.Errorf("a removed object gives %v", err)
	}
}

func (m *managed) checkConfined(host ceph.Client) {
	ctx := m.t.Context()
	_, listErr := host.List(ctx, otherDisk.Namespace)
	_, grantErr := host.EnsureUser(ctx, "accomplice", ceph.Access{Namespace: otherDisk.Namespace, From: netip.MustParseAddr("127.0.0.1")})
	for action, err := range map[string]error{
		"list another namespace": listErr,
		"read another disk":      m.command(host, "rbd", "export", host.Spec(otherDisk), "-").Run(),
		"grow another disk":      host.Grow(ctx, otherDisk, 2<<20),
		"write to an image":      m.command(host, "rbd", "bench", "--io-type=write", "--io-total=4K", host.Spec(baseImage)).Run(),
		"add an image":           host.Create(ctx, ceph.Ref{Namespace: baseImage.Namespace, Image: "new"}, 1<<20),
		"remove a base snapshot": host.Remove(ctx, baseImage.At("base")),
		"create a user":          grantErr,
	} {
		if err == nil {
			m.t.Errorf("a host can %s", action)
		}
	}
	m.must(m.command(host, "ceph", "osd", "blocklist", "add", "127.0.0.1:0/3123456789").Run())
	for _, args := range [][]string{
		{"add", "127.0.0.2:0/3123456789"}, {"add", "127.0.0.1"}, {"add", "127.0.0.1:0/0"}, {"rm", "127.0.0.1:0/3123456789"}, {"clear"},
		{"range", "add", "127.0.0.1:0/8"}, {"range", "add", "127.0.0.1:0/0008"}, {"range", "add", "127.0.0.1:0/4294967304"},
		{"range", "add", "127.0.0.1:0/1032"}, {"range", "add", "127.0.0.1:0/4294966999"},
	} {
		if m.command(host, "ceph", append([]string{"osd", "blocklist"}, args...)...).Run() == nil {
			m.t.Fatalf("a host can run ceph osd blocklist %v", args)
		}
	}
	// Ceph accepts the capabilities for an IPv6 address.
	_, err := m.admin.EnsureUser(ctx, "v6", ceph.Access{Namespace: "x", From: netip.MustParseAddr("2001:db8::1")})
	m.must(errors.Join(err, m.admin.RemoveUser(ctx, "v6")))
}

func (m *managed) checkFailures() {
	wrongKey, wrongPool := m.admin, m.admin
	wrongKey.Key = m.Client().Key
	wrongPool.Pool = "none"
	if _, err := wrongKey.State(m.t.Context()); !errors.Is(err, ceph.ErrDenied) {
		m.t.Errorf("a wrong key gives %v", err)
	}
	if _, err := wrongPool.State(m.t.Context()); !errors.Is(err, ceph.ErrNotFound) {
		m.t.Errorf("a missing pool gives %v", err)
	}
	weak := m.admin
	weak.User = "weak"
	m.root("auth", "get-or-create", "client.weak", "mon", "profile rbd", "osd", "profile rbd-read-only")
	weak.Key = m.root("auth", "get-key", "client.weak")
	_, listErr := weak.Users(m.t.Context())
	for _, err := range []error{listErr, weak.EnsureNamespace(m.t.Context(), "new")} {
		if !errors.Is(err, ceph.ErrDenied) {
			m.t.Errorf("missing capabilities give %v", err)
		}
	}
}

// checkErasure erases a namespace that has a chain of clones, a trashed image, and the lock of a dead client.
func (m *managed) checkErasure(host ceph.Client) {
	ctx := m.t.Context()
	clone, trashed := ceph.Ref{Namespace: ownDisk.Namespace, Image: "restored"}, ceph.Ref{Namespace: ownDisk.Namespace, Image: "old"}
	m.must(host.CreateSnapshot(ctx, ownDisk.At("s")))
	m.must(errors.Join(host.Clone(ctx, ownDisk.At("s"), clone), host.Clone(ctx, ownDisk.At("s"), trashed)))
	m.must(host.CreateSnapshot(ctx, trashed.At("s")))
	m.must(m.command(host, "rbd", "trash", "mv", host.Spec(trashed)).Run())
	if cloned, err := m.admin.Cloned(ctx, baseImage.Namespace); !cloned {
		m.t.Errorf("the base image has no clones: %v", err)
	}

	// A host can break the lock of its own dead client.
	m.startWriter(host)()
	locks, err := host.Locks(ctx, ownDisk)
	m.must(err)
	m.must(host.BreakLock(ctx, ownDisk, locks[0]))

	kill := m.startWriter(host)
	if err := m.admin.EraseNamespace(ctx, ownDisk.Namespace); !errors.Is(err, ceph.ErrBusy) {
		m.t.Fatalf("erasing an open disk gives %v", err)
	}
	kill()
	wait.Within(m.t, 2*time.Minute, "the namespace is erased", func() (string, bool) {
		err := m.admin.EraseNamespace(ctx, ownDisk.Namespace)
		return fmt.Sprint(err), err == nil
	})
	if cloned, err := m.admin.Cloned(ctx, baseImage.Namespace); cloned || err != nil {
		m.t.Errorf("the base image still has clones: %v", err)
	}
	m.must(errors.Join(m.admin.EraseNamespace(ctx, baseImage.Namespace), m.admin.EraseNamespace(ctx, baseImage.Namespace)))
	if names, err := m.admin.Namespaces(ctx); !slices.Equal(names, []string{otherDisk.Namespace}) {
		m.t.Errorf("got the namespaces %v and the error %v", names, err)
	}
}

// startWriter returns once a new client holds the lock of ownDisk.
func (m *managed) startWriter(host ceph.Client) (kill func()) {
	cmd := m.command(host, "rbd", "bench", "--io-type=write", "--io-total=1T", "--io-threads=1", "--io-size=512", "--rbd-qos-iops-limit=10", host.Spec(ownDisk))
	m.must(cmd.Start())
	wait.Within(m.t, time.Minute, "the disk is locked", func() ([]ceph.Lock, bool) {
		locks, _ := host.Locks(m.t.Context(), ownDisk)
		return locks, len(locks) > 0
	})
	return func() {
		m.must(cmd.Process.Kill())
		_ = cmd.Wait() // it was killed
	}
}

// checkFull frees the space of a namespace while the pool is over its quota.
func (m *managed) checkFull() {
	ctx, cancel := context.WithTimeout(m.t.Context(), 2*time.Minute)
	defer cancel()
	filler := ceph.Ref{Namespace: otherDisk.Namespace, Image: "filler"}
	fill := m.command(m.admin, "rbd", "import", "-", m.admin.Spec(filler))
	fill.Stdin = bytes.NewReader(bytes.Repeat([]byte{1}, 8<<20))
	m.must(fill.Run())
	m.root("osd", "pool", "set-quota", cluster.Pool, "max_bytes", "4M")
	wait.Within(m.t, time.Minute, "the pool is full", func() (ceph.PoolState, bool) {
		state, _ := m.admin.State(ctx)
		return state, state.Full && state.AllowsClones && state.ClusterID != ""
	})
	if usage, err := m.admin.Usage(ctx); usage.StoredBytes < 1<<20 || usage.AvailableBytes != 0 {
		m.t.Errorf("got the usage %+v and the error %v", usage, err)
	}
	_, err := m.admin.Namespaces(ctx)
	m.must(errors.Join(err, m.admin.DiscardData(ctx, otherDisk.Namespace)))
	wait.Within(m.t, time.Minute, "the pool has space", func() (ceph.PoolState, bool) {
		state, err := m.admin.State(ctx)
		return state, err == nil && !state.Full
	})
	m.must(m.admin.EraseNamespace(ctx, otherDisk.Namespace))
}
