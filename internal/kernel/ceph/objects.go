package ceph

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"strconv"
)

// MaxObjectBytes limits the objects of [Client.PutObject]. It is well below what an OSD accepts in one write.
const MaxObjectBytes = 32 << 20

// rados runs the rados command for a namespace within [Timeout]. stdin may be nil.
func (c Client) rados(ctx context.Context, namespace string, stdin io.Reader, args ...string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	return c.output(ctx, "rados", stdin, append(args, "--pool="+c.Pool, "--namespace="+namespace)...)
}

// PutObject atomically creates or replaces a RADOS object.
func (c Client) PutObject(ctx context.Context, namespace, name string, data []byte) error {
	if len(data) > MaxObjectBytes {
		return fmt.Errorf("object %s has %d bytes, but the limit is %d", name, len(data), MaxObjectBytes)
	}
	// The command writes each block separately, so the write is atomic only if one block holds all the data.
	_, err := c.rados(ctx, namespace, bytes.NewReader(data), "put", name, "-", "-b", strconv.Itoa(len(data)+1))
	return err
}

// GetObject returns the content of an object that [Client.PutObject] has written.
func (c Client) GetObject(ctx context.Context, namespace, name string) ([]byte, error) {
	return c.rados(ctx, namespace, nil, "get", name, "-", "-b", strconv.Itoa(MaxObjectBytes+1))
}

// StatObject returns ErrNotFound if an object does not exist, and nil if it does.
func (c Client) StatObject(ctx context.Context, namespace, name string) error {
	_, err := c.rados(ctx, namespace, nil, "stat", name)
	return err
}

// RemoveObject deletes an object, if it exists. It works in a full pool.
func (c Client) RemoveObject(ctx context.Context, namespace, name string) error {
	_, err := c.rados(ctx, namespace, nil, "rm", name, "--force-full")
	return ignore(err, ErrNotFound)
}
