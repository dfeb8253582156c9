//go:build integration

package streamstate

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

func smallDisk(t *testing.T) string {
	t.Helper()
	dir := t.TempDir()
	if err := unix.Mount("tmpfs", dir, "tmpfs", 0, "size=8m"); err != nil {
		t.Fatalf("mount a tmpfs (requires root): %v", err)
	}
	t.Cleanup(func() { _ = unix.Unmount(dir, unix.MNT_DETACH) })
	return dir
}

func TestFullBufferLeavesRoomForDeadLetters(t *testing.T) {
	s := open(t, smallDisk(t))
	message := Message{Content: make([]byte, 30_000)}
	batch, err := NewBatch(message)
	for err == nil {
		err = s.Append([]Batch{batch})
	}
	if !errors.Is(err, ErrDiskFull) {
		t.Fatal(err)
	}
	must(t, s.AddDeadLetter(DeadLetter{Message: message}))
}

func TestNearlyFullDisk(t *testing.T) {
	dir := smallDisk(t)
	stream, agent := open(t, dir), open(t, dir)
	message := Message{Content: make([]byte, 3000)}
	var stored int64
	for ; ; stored++ {
		err := stream.AddDeadLetter(DeadLetter{Message: message})
		if errors.Is(err, ErrDiskFull) {
			break
		}
		must(t, err)
	}

	// Something else takes the rest of the disk.
	filler := filepath.Join(dir, "filler")
	if err := os.WriteFile(filler, make([]byte, 8<<20), 0o600); !errors.Is(err, unix.ENOSPC) {
		t.Fatalf("fill the disk: %v", err)
	}
	if n, err := agent.Replay(Selection{All: true}); n != 0 || err == nil {
		t.Fatalf("Replay without any space = %d, %v", n, err)
	}
	wantDepth(t, stream, 0, stored)

	info, err := os.Stat(filler)
	must(t, err)
	must(t, os.Truncate(filler, info.Size()-256<<10))
	batch, err := NewBatch(message)
	must(t, err)
	if err := stream.Append([]Batch{batch}); !errors.Is(err, ErrDiskFull) {
		t.Errorf("Append = %v", err)
	}
	_, err = agent.Replay(Selection{All: true, Through: stored / 2})
	must(t, err)
	_, err = agent.Purge(Selection{All: true})
	must(t, err)
	wantDepth(t, stream, stored/2, 0)
	_, err = agent.PurgeBuffer(Selection{All: true})
	must(t, err)
	must(t, stream.Append([]Batch{batch})) // the space was returned
}
