package machineapi

import (
	"archive/tar"
	"compress/gzip"
	"context"
	"fmt"
	"io"

	"github.com/siderolabs/talos/pkg/machinery/client"
	"google.golang.org/protobuf/types/known/emptypb"
)

// Kubeconfig returns a new admin kubeconfig from a control plane machine. Only ctx limits the call.
func (c *Client) Kubeconfig(ctx context.Context) ([]byte, error) {
	const op = "fetch a kubeconfig"
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := c.machine.Kubeconfig(ctx, &emptypb.Empty{})
	if err != nil {
		return nil, c.classify(ctx, op, err)
	}
	archive, err := client.ReadStream(stream)
	if err != nil {
		return nil, c.classify(ctx, op, err)
	}
	defer func() { _ = archive.Close() }()
	text, err := firstFile(archive)
	return text, c.classify(ctx, op, err)
}

// firstFile returns the contents of the first entry in a gzipped tar archive.
func firstFile(archive io.Reader) ([]byte, error) {
	decompressed, err := gzip.NewReader(archive)
	if err != nil {
		return nil, fmt.Errorf("decompress the archive: %w", err)
	}
	files := tar.NewReader(decompressed)
	if _, err := files.Next(); err != nil {
		return nil, fmt.Errorf("read the archive: %w", err)
	}
	return io.ReadAll(files)
}
