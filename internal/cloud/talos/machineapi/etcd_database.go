package machineapi

import (
	"bytes"
	"context"
	"errors"
	"io"
	"path"
	"time"

	machinepb "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/constants"
)

const (
	etcdDatabasePath = constants.EtcdDataPath + "/member/snap/db"
	// metaPagesSize covers the two pages that begin the database. Every commit changes one of them.
	metaPagesSize = 2 * 4096
)

// EtcdDatabaseModified returns when the machine's etcd database was last written. It fails if the
// machine has none.
func (c *Client) EtcdDatabaseModified(ctx context.Context) (time.Time, error) {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	files, err := c.listFiles(ctx, path.Dir(etcdDatabasePath))
	if err != nil {
		return time.Time{}, c.classify(ctx, "find the etcd database", err)
	}
	for _, file := range files {
		if file.GetName() == etcdDatabasePath {
			return time.Unix(file.GetModified(), 0), nil
		}
	}
	return time.Time{}, errors.New("the machine has no etcd database")
}

// EtcdDatabase streams the database file of the machine's etcd member, which need not be running.
// Reading fails if etcd commits a change meanwhile, because the copy could be inconsistent. The
// stream can end early without an error, so the caller must check its size.
func (c *Client) EtcdDatabase(ctx context.Context) (io.Reader, error) {
	before, err := c.readMetaPages(ctx)
	if err != nil {
		return nil, err
	}
	file, err := c.openEtcdDatabase(ctx)
	if err != nil {
		return nil, err
	}
	checkUnchanged := &chunkReader{next: func() ([]byte, error) {
		after, err := c.readMetaPages(ctx)
		if err != nil {
			return nil, err
		}
		if !bytes.Equal(before, after) {
			return nil, errors.New("etcd changed its database while it was being copied")
		}
		return nil, io.EOF
	}}
	return io.MultiReader(file, checkUnchanged), nil
}

func (c *Client) readMetaPages(ctx context.Context) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, CommandTimeout)
	defer cancel()
	file, err := c.openEtcdDatabase(ctx)
	if err != nil {
		return nil, err
	}
	return io.ReadAll(io.LimitReader(file, metaPagesSize))
}

func (c *Client) openEtcdDatabase(ctx context.Context) (io.Reader, error) {
	const op = "read the etcd database"
	stream, err := c.machine.Read(ctx, &machinepb.ReadRequest{Path: etcdDatabasePath})
	if err != nil {
		return nil, c.classify(ctx, op, err)
	}
	return c.dataReader(ctx, op, stream), nil
}
