package ceph

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"
)

// MaxObjectBytes limits the objects of [Client.PutObject]. It is well below what an OSD accepts in one write.
const MaxObjectBytes = 32 << 20

// rados runs the rados command for a namespace within [Timeout]. stdin may be nil.
func (c Client) rados(ctx context.Context, namespace string, stdin io.Reader, args ...string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	return c.output(ctx, "rados", stdin, append(args, "--pool="+c.Pool, "--namespace="+namespace)...)
}

// An object keeps its content in its omap, under a key for each version, and the highest key is the current one. The
// write of a command that has timed out can still arrive after a later one. It then adds a lower key, and does no harm.

// versions returns the keys of an object in ascending order.
func (c Client) versions(ctx context.Context, namespace, name string) ([]string, error) {
	out, err := c.rados(ctx, namespace, nil, "listomapkeys", name)
	return strings.Fields(string(out)), err
}

// nextVersion returns a key that sorts after versions. If two writers have seen the same versions, the one with the
// later clock time wins.
func nextVersion(versions []string, now time.Time) string {
	var sequence uint64
	if len(versions) > 0 {
		digits, _, _ := strings.Cut(versions[len(versions)-1], ".")
		sequence, _ = strconv.ParseUint(digits, 10, 64) // only PutCurrent creates keys
	}
	return fmt.Sprintf("%020d.%020d", sequence+1, now.UnixNano())
}

// PutObject atomically creates or replaces a RADOS object. A call that has failed may take effect, but cannot undo a later one.
func (c Client) PutObject(ctx context.Context, namespace, name string, data []byte) error {
	return c.PutCurrent(ctx, namespace, name, func() ([]byte, error) { return data, nil })
}

// PutCurrent is like [Client.PutObject], but calls read for the content once it has chosen the version. It therefore cannot
// undo a call that starts after read does. It writes nothing if read fails.
func (c Client) PutCurrent(ctx context.Context, namespace, name string, read func() ([]byte, error)) error {
	older, err := c.versions(ctx, namespace, name)
	if err != nil && !errors.Is(err, ErrNotFound) {
		return fmt.Errorf("list the versions of object %s: %w", name, err)
	}
	next := nextVersion(older, time.Now())
	data, err := read()
	if err != nil {
		return fmt.Errorf("get the content of object %s: %w", name, err)
	}
	if len(data) > MaxObjectBytes {
		return fmt.Errorf("object %s has %d bytes, but the limit is %d", name, len(data), MaxObjectBytes)
	}
	if _, err := c.rados(ctx, namespace, bytes.NewReader(data), "setomapval", name, next); err != nil {
		return fmt.Errorf("write object %s: %w", name, err)
	}
	for _, version := range older {
		if _, err := c.rados(ctx, namespace, nil, "rmomapkey", name, version); err != nil {
			return fmt.Errorf("remove an older version of object %s: %w", name, err)
		}
	}
	return nil
}

// GetObject returns the content of an object that [Client.PutObject] has written. It can fail during a call to PutObject.
func (c Client) GetObject(ctx context.Context, namespace, name string) ([]byte, error) {
	versions, err := c.versions(ctx, namespace, name)
	if err != nil {
		return nil, err
	}
	if len(versions) == 0 {
		return nil, fmt.Errorf("object %s has no content: %w", name, ErrNotFound)
	}
	out, err := c.rados(ctx, namespace, nil, "getomapval", name, versions[len(versions)-1], "-")
	return bytes.TrimPrefix(out, []byte("Writing to -\n")), err
}

// RemoveObject deletes an object, if it exists. It works in a full pool.
func (c Client) RemoveObject(ctx context.Context, namespace, name string) error {
	_, err := c.rados(ctx, namespace, nil, "rm", name, "--force-full")
	return ignore(err, ErrNotFound)
}
