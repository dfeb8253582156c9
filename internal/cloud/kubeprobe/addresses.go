package kubeprobe

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"
)

// maxNodeList limits the size of a list of Nodes, in bytes.
const maxNodeList = 64 << 20

// NodeAddresses are the name and IP addresses of a Node.
type NodeAddresses struct {
	Name      string
	Addresses []string
}

// TalosNodes lists the Nodes, except those that report another operating system than Talos. It
// waits at most timeout.
func TalosNodes(ctx context.Context, t Target, timeout time.Duration) (nodes []NodeAddresses, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	client, err := t.client()
	if err != nil {
		return nil, err
	}
	defer client.CloseIdleConnections()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, strings.TrimSuffix(t.Endpoint, "/")+"/api/v1/nodes", nil)
	if err != nil {
		return nil, err
	}
	resp, err := client.Do(req)
	if err != nil {
		return nil, err
	}
	defer func() { _ = resp.Body.Close() }()
	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s responded with status %d", t.Endpoint, resp.StatusCode)
	}
	var list struct {
		Items []struct {
			Metadata struct{ Name string }
			Status   struct {
				NodeInfo  struct{ OSImage string }
				Addresses []struct{ Type, Address string }
			}
		}
	}
	if err := json.NewDecoder(io.LimitReader(resp.Body, maxNodeList)).Decode(&list); err != nil {
		return nil, fmt.Errorf("read the Nodes from %s: %w", t.Endpoint, err)
	}
	for _, item := range list.Items {
		node := NodeAddresses{Name: item.Metadata.Name}
		for _, a := range item.Status.Addresses {
			if strings.HasSuffix(a.Type, "IP") {
				node.Addresses = append(node.Addresses, a.Address)
			}
		}
		if system := item.Status.NodeInfo.OSImage; system == "" || strings.HasPrefix(system, "Talos") {
			nodes = append(nodes, node)
		}
	}
	return nodes, nil
}
