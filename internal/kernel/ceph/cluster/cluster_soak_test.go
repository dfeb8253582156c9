//go:build integration && soak

//soak:part ceph

package cluster_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"testing"
	"time"

	"freehold.dev/freehold/internal/kernel/ceph"
	"freehold.dev/freehold/internal/kernel/ceph/cluster"
)

func start(t *testing.T, o cluster.Options) *cluster.Cluster {
	t.Helper()
	c, err := cluster.Start(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.Stop)
	return c
}

func createDisk(t *testing.T, c *cluster.Cluster) {
	t.Helper()
	if _, err := c.RBD(t.Context(), "namespace", "create", "--namespace", disk.Namespace); err != nil {
		t.Fatal(err)
	}
	if err := c.Client().Create(t.Context(), disk, 1<<20); err != nil {
		t.Fatal(err)
	}
}

var disk = ceph.Ref{Namespace: "test", Image: "disk"}

func TestFrozenClusterResumes(t *testing.T) {
	t.Parallel()
	c := start(t, cluster.Options{Dir: t.TempDir(), OSDs: 2, Prefix: []string{"env"}})
	if size, err := c.Ceph(t.Context(), "osd", "pool", "get", cluster.Pool, "size"); size != "size: 2" {
		t.Errorf("the pool has %q (%v), want two replicas", size, err)
	}
	c.Freeze()
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	if _, err := c.Client().List(ctx, ""); !errors.Is(err, ceph.ErrUnavailable) {
		t.Errorf("a frozen cluster returned %v, want ErrUnavailable", err)
	}
	c.Resume()
	createDisk(t, c)
}

func TestPersistentClusterSurvivesKill(t *testing.T) {
	t.Parallel()
	options := cluster.Options{Dir: filepath.Join(t.TempDir(), "a #b; $c"), Persistent: true}
	first := start(t, options)
	createDisk(t, first)
	first.Kill()

	second := start(t, options)
	if !reflect.DeepEqual(first.Client(), second.Client()) {
		t.Error("the restart changed the client's settings")
	}
	if images, err := second.RBD(t.Context(), "ls", "--namespace", disk.Namespace); images != disk.Image {
		t.Errorf("the pool has the images %q (%v), want %q", images, err, disk.Image)
	}
	second.Freeze()
	second.Stop()
	for _, daemon := range second.Daemons() {
		if _, err := os.Stat(filepath.Join(options.Dir, string(daemon)+".pid")); err == nil {
			t.Errorf("%s still has a PID file", daemon)
		}
	}
}
