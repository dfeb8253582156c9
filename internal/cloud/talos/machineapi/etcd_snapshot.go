package machineapi

import (
	"context"
	"errors"
	"io"
	"path"
	"slices"

	"github.com/siderolabs/talos/pkg/machinery/api/common"
	machinepb "github.com/siderolabs/talos/pkg/machinery/api/machine"
	"github.com/siderolabs/talos/pkg/machinery/client"
	"github.com/siderolabs/talos/pkg/machinery/constants"
)

// uploadChunk is the size of the messages of an upload.
const uploadChunk = 256 << 10

var errNotMounted = errors.New("the EPHEMERAL partition is not mounted")

// EtcdSnapshot streams a snapshot of the machine's etcd member until ctx is done or the client is
// closed. The stream can end early without an error, so the caller must verify its checksum.
func (c *Client) EtcdSnapshot(ctx context.Context) (io.Reader, error) {
	const op = "take an etcd snapshot"
	stream, err := c.machine.EtcdSnapshot(ctx, &machinepb.EtcdSnapshotRequest{})
	if err != nil {
		return nil, c.classify(ctx, op, err)
	}
	return c.dataReader(ctx, op, stream), nil
}

// dataReader returns the bytes of a stream.
func (c *Client) dataReader(ctx context.Context, op string, stream interface{ Recv() (*common.Data, error) }) io.Reader {
	return &chunkReader{next: func() ([]byte, error) {
		data, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil, io.EOF
		}
		if message := data.GetMetadata().GetError(); message != "" {
			err = errors.New(message)
		}
		return data.GetBytes(), c.classify(ctx, op, err)
	}}
}

type chunkReader struct {
	next  func() ([]byte, error)
	chunk []byte
	err   error
}

func (r *chunkReader) Read(p []byte) (int, error) {
	for len(r.chunk) == 0 {
		if r.err != nil {
			return 0, r.err
		}
		r.chunk, r.err = r.next()
	}
	n := copy(p, r.chunk)
	r.chunk = r.chunk[n:]
	return n, nil
}

// EtcdUpload sends the snapshot that [Client.EtcdRecover] starts from. If reading it fails, the
// machine discards what it has received.
func (c *Client) EtcdUpload(ctx context.Context, snapshot io.Reader) error {
	const op = "upload the etcd snapshot"
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := c.machine.EtcdRecover(ctx)
	if err != nil {
		return c.classify(ctx, op, err)
	}
	for {
		chunk := make([]byte, uploadChunk)
		n, readErr := snapshot.Read(chunk)
		atEnd := readErr == io.EOF //nolint:errorlint // as in io.Copy
		if readErr != nil && !atEnd {
			return readErr
		}
		if n > 0 {
			if err := stream.Send(&common.Data{Bytes: chunk[:n]}); err != nil {
				break // CloseAndRecv returns the cause.
			}
		}
		if atEnd {
			break
		}
	}
	_, err = client.FilterMessages(stream.CloseAndRecv())
	return c.classify(ctx, op, err)
}

// EtcdRecover asks the machine to start a new etcd cluster from the uploaded snapshot. Like
// [Client.Bootstrap], it returns before etcd has started, and a reboot cancels it.
func (c *Client) EtcdRecover(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, CommandTimeout)
	defer cancel()
	_, err := client.FilterMessages(c.machine.Bootstrap(ctx, &machinepb.BootstrapRequest{RecoverEtcd: true}))
	return c.classify(ctx, "recover etcd", err)
}

// EtcdFiles describes etcd's files on a machine's disk.
type EtcdFiles struct {
	// Data reports whether the data directory has any contents.
	Data bool
	// Upload reports whether there is an uploaded snapshot. Talos deletes it once it is restored.
	Upload bool
}

// EtcdFiles inspects the machine's disk. It fails until the EPHEMERAL partition is mounted.
func (c *Client) EtcdFiles(ctx context.Context) (files EtcdFiles, err error) {
	ctx, cancel := context.WithTimeout(ctx, QueryTimeout)
	defer cancel()
	names, err := c.listDir(ctx, path.Dir(constants.EtcdDataPath))
	files.Upload = slices.Contains(names, path.Base(constants.EtcdRecoverySnapshotPath))
	if slices.Contains(names, path.Base(constants.EtcdDataPath)) {
		names, err = c.listDir(ctx, constants.EtcdDataPath)
		files.Data = len(names) > 0
	} else if err == nil && !slices.Contains(names, "containerd") {
		// A mounted EPHEMERAL partition always has containerd's directory. Without it, the absence of
		// etcd's directory does not mean that there is no data.
		return files, errNotMounted
	}
	return files, c.classify(ctx, "list etcd files", err)
}

func (c *Client) listDir(ctx context.Context, dir string) (names []string, err error) {
	files, err := c.listFiles(ctx, dir)
	for _, file := range files {
		names = append(names, path.Base(file.GetName()))
	}
	return names, err
}

// listFiles returns the entries of a directory. Their names are absolute paths.
func (c *Client) listFiles(ctx context.Context, dir string) (files []*machinepb.FileInfo, err error) {
	stream, err := c.machine.List(ctx, &machinepb.ListRequest{Root: dir})
	if err != nil {
		return nil, err
	}
	for {
		switch info, err := stream.Recv(); {
		case errors.Is(err, io.EOF):
			return files, nil
		case err != nil:
			return nil, err
		case info.GetError() != "":
			return nil, errors.New(info.GetError())
		case info.GetName() != dir:
			files = append(files, info)
		}
	}
}

// WipeEphemeral erases the EPHEMERAL partition, which holds the etcd data, and reboots. The machine
// keeps its configuration, and does not leave etcd first. It returns once the reset has started.
//
// It also erases the [Client.EphemeralVolumes]. Talos deletes only the etcd data when a member
// leaves, but that needs a quorum, and the last member cannot leave.
func (c *Client) WipeEphemeral(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, CommandTimeout)
	defer cancel()
	_, err := client.FilterMessages(c.machine.Reset(ctx, &machinepb.ResetRequest{
		Reboot: true, Mode: machinepb.ResetRequest_SYSTEM_DISK,
		SystemPartitionsToWipe: []*machinepb.ResetPartitionSpec{{Label: constants.EphemeralPartitionLabel, Wipe: true}},
	}))
	return c.classify(ctx, "wipe the etcd data", err)
}

// RestartKubelet restarts the kubelet. Pods keep running.
func (c *Client) RestartKubelet(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, CommandTimeout)
	defer cancel()
	_, err := client.FilterMessages(c.machine.ServiceRestart(ctx, &machinepb.ServiceRestartRequest{Id: "kubelet"}))
	return c.classify(ctx, "restart the kubelet", err)
}
