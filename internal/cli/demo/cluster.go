package demo

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	taloscl "github.com/siderolabs/talos/pkg/machinery/client"
	talosconfig "github.com/siderolabs/talos/pkg/machinery/client/config"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"

	"freehold.dev/freehold/internal/cli/ui"
)

// kube is a minimal Kubernetes API client.
type kube struct {
	*rest.RESTClient
	host string
}

func newKube(kubeconfig string) (*kube, error) {
	cfg, err := clientcmd.BuildConfigFromFlags("", kubeconfig)
	if err != nil {
		return nil, fmt.Errorf("read the kubeconfig: %w", err)
	}
	cfg.Timeout = 10 * time.Second
	cfg.NegotiatedSerializer = serializer.NewCodecFactory(runtime.NewScheme())
	c, err := rest.UnversionedRESTClientFor(cfg)
	if err != nil {
		return nil, fmt.Errorf("use the kubeconfig: %w", err)
	}
	return &kube{c, cfg.Host}, nil
}

func (k *kube) get(ctx context.Context, path string, out any) error {
	data, err := k.Get().AbsPath(path).SetHeader("Accept", "application/json;as=Table;v=v1;g=meta.k8s.io, application/json").DoRaw(ctx)
	if err != nil {
		return fmt.Errorf("get %s from the Kubernetes API: %w", path, err)
	}
	if err := json.Unmarshal(data, out); err != nil {
		return fmt.Errorf("decode %s from the Kubernetes API: %w", path, err)
	}
	return nil
}

// nodes returns the node table, as the API server renders it for kubectl, and counts the ready nodes.
func (k *kube) nodes(ctx context.Context) (text string, ready int, err error) {
	var table metav1.Table
	if err := k.get(ctx, "/api/v1/nodes", &table); err != nil {
		return "", 0, err
	}
	var header []string
	rows := make([][]string, len(table.Rows))
	for i, column := range table.ColumnDefinitions {
		if column.Priority > 0 {
			continue // shown only by -o wide
		}
		header = append(header, strings.ToUpper(column.Name))
		for j, row := range table.Rows {
			rows[j] = append(rows[j], fmt.Sprint(row.Cells[i]))
			if column.Name == "Status" && row.Cells[i] == "Ready" {
				ready++
			}
		}
	}
	return ui.FormatTable(header, rows), ready, nil
}

// talosVersions returns the address, version and platform of each machine in a talosconfig. It uses
// talosctl's own client library, to show that the file works outside Freehold.
func talosVersions(ctx context.Context, path string) ([][]string, error) {
	cfg, err := talosconfig.Open(path)
	if err != nil {
		return nil, fmt.Errorf("read the talosconfig: %w", err)
	}
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	c, err := taloscl.New(ctx, taloscl.WithConfig(cfg))
	if err != nil {
		return nil, fmt.Errorf("use the talosconfig: %w", err)
	}
	defer func() { _ = c.Close() }()
	var rows [][]string
	for _, node := range cfg.Contexts[cfg.Context].Nodes {
		resp, err := c.Version(taloscl.WithNode(ctx, node))
		if err != nil {
			return nil, fmt.Errorf("get the version of machine %s: %w", node, err)
		}
		for _, m := range resp.GetMessages() {
			rows = append(rows, []string{node, m.GetVersion().GetTag(), cmp.Or(m.GetPlatform().GetName(), m.GetVersion().GetArch())})
		}
	}
	slices.SortFunc(rows, slices.Compare)
	return rows, nil
}
